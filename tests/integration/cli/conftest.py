"""Fixtures for running the CLI against a freshly migrated database."""

from __future__ import annotations

import pytest

from tests.support.commands import InProcessRunner


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    """Run the CLI as the user ayse, for example ``run("list", "--json")``."""
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")
