"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.cli import emails, empty_project, run, templates, write

__all__ = ["emails", "empty_project", "run", "templates", "write"]
