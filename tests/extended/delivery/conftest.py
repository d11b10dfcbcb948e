"""The fixtures of ``tests/integration/delivery``."""

from tests.integration.delivery.conftest import connect_store, folder, harness, smtp_server, start

__all__ = ["connect_store", "folder", "harness", "smtp_server", "start"]
