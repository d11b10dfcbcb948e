"""Defines how long an email waits when a provider's quota is exhausted."""

from typing import Final

QUOTA_PAUSE_SECONDS: Final = 300.0
"""How long an email waits after a provider has rejected it because its quota is exhausted.

Quotas can take hours to reset, so more frequent retries would be wasted.
"""
