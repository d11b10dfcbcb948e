"""Holds, rate limits, ordering keys and due times delay messages on every channel."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail.constants import ORDERING_HOLD_ID, Priority
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox import transitions as t
from outbox_mail.outbox.holds import parking, throttle
from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.outbox.records import AttemptFailure, Outbox, ProviderAcceptance
from outbox_mail.outbox.status import Status
from tests.circuits import open_circuit
from tests.contract.outbox.channels import CHANNELS, fetch_row, insert, insert_hold

Connection = psycopg.Connection[Any]


def publish_due_rows(connection: Connection, outbox: Outbox) -> set[UUID]:
    """Run one relay round, which parks blocked rows, and return the published ids."""
    with connection.transaction():
        taken = relay_queries.take_due_rows(
            connection, outbox, dict.fromkeys(Priority, 100), limit=100, provider="smtp"
        )
    return {UUID(due_row.id) for due_row in taken.rows}


@pytest.mark.parametrize("scope", ["all", "kind", "provider", "tag", "ordering_key"])
def test_hold_blocks_publishing_and_claims_until_it_ends(connection: Connection, outbox: Outbox, scope: str) -> None:
    covered = insert(connection, outbox, tags=["a"], ordering_key="a", ordering_seq=1)
    free = insert(connection, outbox, **{outbox.kind: "other"}, ordering_key="b", ordering_seq=1)
    value = {"all": "", "kind": "T", "provider": "smtp"}.get(scope, "a")
    hold_id = insert_hold(connection, outbox, outbox.kind if scope == "kind" else scope, value)
    covers_both = scope in ("all", "provider")

    assert t.claim(connection, outbox, covered, provider="smtp") is None
    assert publish_due_rows(connection, outbox) == (set() if covers_both else {free})
    assert fetch_row(connection, outbox, covered)["hold_id"] == hold_id
    assert parking.release_held_messages(connection, outbox, limit=10) == 0
    assert (t.claim(connection, outbox, free, provider="smtp") is None) is covers_both

    connection.execute(f"UPDATE {outbox.holds} SET until = now()")
    assert parking.release_held_messages(connection, outbox, limit=10) == (2 if covers_both else 1)
    assert covered in publish_due_rows(connection, outbox)


def test_hold_applies_to_one_channel(connection: Connection, outbox: Outbox) -> None:
    other = next(each for each in CHANNELS if each is not outbox)
    insert_hold(connection, other, "all")
    open_circuit(connection, other, "smtp", AttemptFailure("transient", "x", "y"))
    throttle.upsert_throttle(connection, other, "provider", "smtp", 1)
    id_ = insert(connection, outbox)

    assert publish_due_rows(connection, outbox) == {id_}
    claimed = t.claim(connection, outbox, id_, provider="smtp")

    assert claimed is not None
    assert claimed["provider_holds"] is None


def test_throttled_rows_are_released_at_the_limit_rate(connection: Connection, outbox: Outbox) -> None:
    ids = [insert(connection, outbox) for _ in range(5)]
    hold_id = throttle.upsert_throttle(connection, outbox, "provider", "smtp", 1)
    assert set(parking.put_messages_on_hold(connection, outbox, ids, hold_id)) == set(ids)
    assert publish_due_rows(connection, outbox) == set()

    connection.execute(f"UPDATE {outbox.holds} SET freed_at = now() - interval '1 second'")
    assert throttle.release_throttled_messages(connection, outbox, limit=10) == 1

    assert len(publish_due_rows(connection, outbox)) == 2


def test_slow_provider_backlog_does_not_block_other_rows(
    connection: Connection,
) -> None:
    # This needs a channel whose rows name their provider.
    ids = [insert(connection, EVENTS) for _ in range(100)]
    parking.put_messages_on_hold(
        connection, EVENTS, ids, throttle.upsert_throttle(connection, EVENTS, "provider", "smtp", 5)
    )

    for _ in range(20):
        connection.execute(f"UPDATE {EVENTS.holds} SET freed_at = now() - interval '1 second'")
        throttle.release_throttled_messages(connection, EVENTS, limit=100)
        publish_due_rows(connection, EVENTS)

    assert 5 <= relay_queries.count_published_messages(connection, EVENTS, bound=100)[0][Priority.NORMAL] <= 10


@pytest.mark.parametrize(
    ("rate", "others_wait", "is_parked"), [(50, True, True), (50, False, False), (5000, True, False)]
)
def test_successor_queues_behind_a_slow_throttle_with_a_backlog(connection, rate, others_wait, is_parked):
    hold_id = throttle.upsert_throttle(connection, EVENTS, "provider", "smtp", rate)
    if others_wait:
        insert(connection, EVENTS, hold_id=hold_id)
    successor = insert(connection, EVENTS, ordering_key="k", ordering_seq=2, hold_id=ORDERING_HOLD_ID)
    unaffected = insert(connection, EVENTS, ordering_key="o", ordering_seq=2, destination="other")

    reserved = parking.reserve_next_in_order(connection, EVENTS, ["k", "o"])

    assert {id_ for _, id_ in reserved.values()} == ({unaffected} if is_parked else {successor, unaffected})
    row = fetch_row(connection, EVENTS, successor)
    assert (row["hold_id"], row["published_at"] is None) == ((hold_id, True) if is_parked else (None, False))
    connection.execute(f"UPDATE {EVENTS.holds} SET freed_at = now() - interval '1 second'")
    throttle.release_throttled_messages(connection, EVENTS, limit=10)
    assert (successor in publish_due_rows(connection, EVENTS)) == is_parked


def test_only_the_first_message_of_a_key_enters_the_throttle_when_a_hold_ends(connection):
    throttle_id = throttle.upsert_throttle(connection, EVENTS, "provider", "smtp", 50)
    ids = [insert(connection, EVENTS, ordering_key="k", ordering_seq=n, hold_id=throttle_id + 1) for n in (1, 2, 3)]

    assert parking.release_held_messages(connection, EVENTS, limit=10) == 3

    holds = [fetch_row(connection, EVENTS, id_)["hold_id"] for id_ in ids]
    assert holds == [throttle_id, ORDERING_HOLD_ID, ORDERING_HOLD_ID]


def test_messages_with_same_ordering_key_are_sequential(connection: Connection, outbox: Outbox) -> None:
    first, second, third = (insert(connection, outbox, ordering_key="k", ordering_seq=n) for n in (1, 2, 3))
    assert publish_due_rows(connection, outbox) == {first}
    assert parking.release_unblocked_messages(connection, outbox, keys=10)[0] == 0

    for id_, following in ((first, second), (second, third)):
        t.mark_messages_sent(connection, outbox, [ProviderAcceptance(id_, "smtp")])
        assert parking.release_unblocked_messages(connection, outbox, keys=10)[0] == 1
        assert publish_due_rows(connection, outbox) == {following}


def test_stale_published_rows_are_republished(connection: Connection, outbox: Outbox) -> None:
    hour_ago = "now() - interval '1 hour'"
    id_ = insert(connection, outbox, due_at=hour_ago, published_at=hour_ago)
    assert relay_queries.count_published_messages(connection, outbox, bound=10)[0][Priority.NORMAL] == 1

    freed = relay_queries.mark_lost_for_republishing(
        connection, outbox, Priority.NORMAL, before=datetime.now(UTC), seconds=60, limit=10
    )

    assert freed == 1
    assert publish_due_rows(connection, outbox) == {id_}
    assert relay_queries.mark_batch_for_republishing(connection, outbox, limit=10) == 1
    assert fetch_row(connection, outbox, id_)["status"] == Status.PENDING


def test_killed_workers_rows_are_unpublished_when_successor_starts(connection: Connection, outbox: Outbox) -> None:
    """In containers, the old and the new worker have the same name."""
    connection.execute("DELETE FROM outbox_processes")
    record_heartbeat(connection, "worker", "sending", started=True)
    connection.execute("UPDATE outbox_processes SET progress_at = now() - interval '10 s'")
    for seconds in (60, 1):
        at = f"now() - interval '{seconds} s'"
        insert(connection, outbox, due_at=at, published_at=at)

    def free() -> int:
        return relay_queries.mark_lost_for_republishing(
            connection, outbox, Priority.NORMAL, before=datetime.now(UTC), seconds=300, limit=10
        )

    assert free() == 0
    record_heartbeat(connection, "worker", "sending", started=True)
    record_heartbeat(connection, "worker", "sending")
    assert (free(), free()) == (1, 0)
