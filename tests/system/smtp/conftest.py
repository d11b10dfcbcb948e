"""Sinks and providers for the SMTP tests."""

from tests.integration.smtp.conftest import behaviour, connect, sink

__all__ = ["behaviour", "connect", "sink"]
