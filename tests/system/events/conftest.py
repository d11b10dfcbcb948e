"""Fixtures that deliver events through real service processes."""

from tests.integration.events.conftest import pipeline

__all__ = ["pipeline"]
