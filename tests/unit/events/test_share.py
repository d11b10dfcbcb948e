"""What one destination may take of a process' senders."""

from __future__ import annotations

import pytest

from outbox_mail.errors import BusyError
from outbox_mail.events.concurrency import SharedSenders
from outbox_mail.outbox.deliver.rate_limit_store import LocalBook, Share
from outbox_mail.outbox.deliver.rate_limiter import Limiter
from outbox_mail.outbox.deliver.rate_limits import Limit, RateLimits


def test_who_finds_no_sender_free_takes_no_slot_from_all_workers() -> None:
    own = Limiter(RateLimits({"erp": Limit(concurrency=1)}), LocalBook())
    senders = SharedSenders(RateLimits({"erp": Limit(0.001)}), LocalBook(), own=own, share=lambda _: Share(0, 3))
    event = {"provider": "erp", "domains": (), "patience_seconds": 0}
    with own.enter(**event), pytest.raises(BusyError) as caught, senders.enter(**event):
        pass
    assert caught.value.pace_per_second == pytest.approx(3 / 0.2)

    with senders.enter(**event):
        pass


def test_what_was_not_sent_says_nothing_about_how_long_a_send_takes() -> None:
    own = Limiter(RateLimits({"erp": Limit(concurrency=1)}), LocalBook())
    limits, book = RateLimits({"erp": Limit(0.001)}), LocalBook()
    senders = SharedSenders(limits, book, own=own, share=lambda _: Share(0, 1))
    event = {"provider": "erp", "domains": (), "patience_seconds": 0}
    with Limiter(limits, book).enter(**event), pytest.raises(BusyError), senders.enter(**event):
        pass

    with own.enter(**event), pytest.raises(BusyError) as caught, senders.enter(**event):
        pass

    assert caught.value.pace_per_second == pytest.approx(1 / 0.2)
