"""Fixtures shared with the integration tests."""

from __future__ import annotations

from tests.integration.attachments.conftest import folder

__all__ = ["folder"]
