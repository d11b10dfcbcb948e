"""The fixtures of ``tests/integration/cli``."""

from tests.integration.cli.conftest import emails, empty_project, run, templates, write

__all__ = ["emails", "empty_project", "run", "templates", "write"]
