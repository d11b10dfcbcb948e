"""The fixtures of ``tests/integration/relay``."""

from tests.integration.relay.conftest import broker, relays, rows

__all__ = ["broker", "relays", "rows"]
