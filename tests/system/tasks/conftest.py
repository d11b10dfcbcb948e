"""Fixtures shared with the in-process tests of the Celery tasks."""

from tests.support.fixtures.tasks import required_settings

__all__ = ["required_settings"]
