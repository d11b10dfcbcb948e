"""The fixtures of ``tests/integration/inbox``."""

from tests.integration.inbox.conftest import duplicate_counts, finance, finance_url, make_event, refunds

__all__ = ["duplicate_counts", "finance", "finance_url", "make_event", "refunds"]
