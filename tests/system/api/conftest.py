"""Fixtures for an API server in a process of its own."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.api_client import ApiClient, run_api
from tests.support.fixtures.api import api_database, api_settings, folder
from tests.support.logins import build_role_url

__all__ = ["api_database", "api_settings", "folder"]


@pytest.fixture(scope="module")
def api(api_database: str, folder: Path, api_settings: dict[str, str]) -> Iterator[ApiClient]:
    """A client for the shared API server."""
    with run_api(build_role_url("api", api_database), folder, **api_settings) as api:
        yield api
