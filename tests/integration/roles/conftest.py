"""Database URLs for each least-privilege role."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from tests.support.logins import build_role_url

Login = Callable[[str], str]


@pytest.fixture
def login(database_url: str) -> Login:
    """A function that returns a role's database URL, as in ``login("relay")``."""
    return partial(build_role_url, database_url=database_url)
