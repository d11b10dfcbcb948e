"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.events import pipeline

__all__ = ["pipeline"]
