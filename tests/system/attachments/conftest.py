"""Fixtures shared with the integration tests."""

from __future__ import annotations

from tests.support.fixtures.attachments import folder

__all__ = ["folder"]
