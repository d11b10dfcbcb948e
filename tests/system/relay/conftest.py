"""The relay fixtures of the integration tests."""

from tests.integration.relay.conftest import broker, relays, rows

__all__ = ["broker", "relays", "rows"]
