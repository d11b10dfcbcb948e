"""Fixtures shared with the in-process tests of the Celery tasks."""

from tests.integration.tasks.conftest import required_settings

__all__ = ["required_settings"]
