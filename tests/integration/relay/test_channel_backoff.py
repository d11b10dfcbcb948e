"""A database error in one channel's job delays that channel only."""

from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine

from outbox_mail.constants import Priority
from outbox_mail.mail.outbox import MAIL
from outbox_mail.testing.waiting import wait_until
from tests.support.channels import NOTES, insert, metadata
from tests.support.relays import MAIL_FEED, NOTES_FEED, outages

Connection = psycopg.Connection[Any]
NOTES_QUEUE = NOTES_FEED.queues[Priority.NORMAL]


@pytest.fixture(autouse=True)
def _two_channels(relays: Any, database_url: str) -> None:
    engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://"))
    metadata.create_all(engine)
    engine.dispose()
    relays.feeds = [NOTES_FEED, MAIL_FEED]


@pytest.mark.parametrize(("table", "pooler"), [(NOTES.table, False), (NOTES.holds, True)])
def test_publishing_and_housekeeping_continue_beside_a_locked_channel(
    relays: Any, broker: Any, rows: Any, table: str, pooler: bool
) -> None:
    insert(rows.connection, NOTES)
    rows.add(3)
    [expired] = rows.add(due_in=3600, expires_in=-1)
    with psycopg.connect(relays.database_url) as locker:
        locker.execute(f"LOCK TABLE {table}".encode())
        running = relays.start(transaction_pooler=pooler)

        wait_until(lambda: broker.has(3) and rows.column("status", expired) == "FAILED")
        assert {outage.reason.partition(":")[0] for outage in outages(running)} == {NOTES.name}

    wait_until(lambda: broker.client.llen(NOTES_QUEUE))


def test_flushed_broker_is_refilled_channel_by_channel(relays: Any, broker: Any, connection: Connection) -> None:
    insert(connection, NOTES)
    insert(connection, MAIL)
    relays.start(republish_seconds=0.5)
    wait_until(lambda: broker.has(1) and broker.client.llen(NOTES_QUEUE))
    with psycopg.connect(relays.database_url) as locker:
        locker.execute(f"LOCK TABLE {NOTES.table}".encode())
        broker.client.flushall()

        wait_until(lambda: broker.has(1))

    wait_until(lambda: broker.client.llen(NOTES_QUEUE))


def test_single_run_publishes_the_healthy_channel_and_raises(relays: Any, broker: Any, rows: Any) -> None:
    rows.add(5)
    rows.connection.execute(f"ALTER TABLE {NOTES.table} RENAME TO missing")

    with pytest.raises(psycopg.errors.UndefinedTable):
        relays.once(relay_batch_size=2)

    assert broker.has(5)
