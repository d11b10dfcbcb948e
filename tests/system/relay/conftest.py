"""The relay fixtures of the first tier."""

from tests.integration.relay.conftest import broker, relays, rows

__all__ = ["broker", "relays", "rows"]
