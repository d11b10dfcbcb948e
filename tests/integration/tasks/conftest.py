"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.tasks import required_settings

__all__ = ["required_settings"]
