"""Fixtures that deliver events through real service processes."""

from tests.support.fixtures.events import pipeline

__all__ = ["pipeline"]
