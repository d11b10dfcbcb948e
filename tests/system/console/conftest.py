"""The console fixtures that both tiers use."""

from __future__ import annotations

from tests.integration.console.conftest import browse

__all__ = ["browse"]
