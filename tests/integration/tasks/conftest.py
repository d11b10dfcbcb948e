"""Fixtures for tests that import the ``tasks`` package."""

from __future__ import annotations

import pytest


@pytest.fixture
def required_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the required settings, which importing ``tasks`` reads in child processes too."""
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://x@127.0.0.1:1/x")
