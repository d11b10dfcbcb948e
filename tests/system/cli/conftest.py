"""Fixtures for running the CLI in a process of its own."""

import pytest

from tests.support.command_runner import CommandRunner
from tests.support.fixtures.cli import emails, empty_project, templates, write

__all__ = ["emails", "empty_project", "templates", "write"]


@pytest.fixture
def run(database_url: str) -> CommandRunner:
    """Run the CLI as the user ayse, for example ``run("list", "--json")``."""
    return CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")
