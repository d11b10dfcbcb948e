"""The pause applied when a provider's quota is exhausted."""

from __future__ import annotations

from typing import Final

QUOTA_PAUSE_SECONDS: Final = 300.0
"""The delay before the provider is tried again. A short pause would cause futile retries for hours."""
