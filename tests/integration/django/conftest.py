"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.django import backends

__all__ = ["backends"]

# The system tests run the sample project's tests with Django's test runner.
collect_ignore = ["project"]
