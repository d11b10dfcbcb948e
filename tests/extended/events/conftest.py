"""The fixtures of ``tests/integration/events``."""

from tests.integration.events.conftest import pipeline

__all__ = ["pipeline"]
