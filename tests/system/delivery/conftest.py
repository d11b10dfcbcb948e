"""Fixtures for the delivery tests that start programs, take long or depend on the machine's speed."""

from tests.support.fixtures.delivery import folder, harness, smtp_server, start

__all__ = ["folder", "harness", "smtp_server", "start"]
