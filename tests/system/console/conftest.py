"""The console fixtures of the integration tests."""

from __future__ import annotations

from tests.integration.console.conftest import browse

__all__ = ["browse"]
