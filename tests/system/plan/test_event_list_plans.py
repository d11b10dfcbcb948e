"""The event list reads indexes, even if its filter matches nothing."""

import pytest

from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.events import list_deliveries
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.outbox.status import Status
from tests.support.query_plans import plan_recorder

__all__ = ["plan_recorder"]


@pytest.mark.usefixtures("plan_recorder")
def test_event_list_and_counts_read_indexes_only(populated_db, monkeypatch) -> None:
    # The limits are scaled down with the table.
    monkeypatch.setattr("outbox_mail.operations.messages.search._SCAN_LIMIT", 100)
    monkeypatch.setattr(list_deliveries, "_MAX_COUNTED_ROWS", 100)
    for status in (None, Status.PENDING, Status.SENT, Status.FAILED):
        criteria = MessageFilter(status=status, provider="unknown", outbox=EVENTS)
        page = list_deliveries.list_deliveries(populated_db, criteria)
        assert page.is_cut_short
        assert not list_deliveries.list_deliveries(populated_db, criteria, after=page.next).deliveries
    counts = list_deliveries.count_deliveries(populated_db, MessageFilter(outbox=EVENTS))
    assert counts["SENT"] == list_deliveries.DeliveryCount(100, is_exact=False)
