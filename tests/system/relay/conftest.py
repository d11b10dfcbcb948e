"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.relay import broker, relays, rows

__all__ = ["broker", "relays", "rows"]
