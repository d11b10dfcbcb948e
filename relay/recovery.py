"""Noticing that the broker lost its contents, and publishing again what was in it.

A random mark stands in the broker and in the table, and names the run of the server in which it was left. A flush takes
the mark away. A restart or a fail-over changes the run, also where a snapshot or a replica brings the mark back.
``docs/architecture/relay.md`` tells why nothing is overlooked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.outbox import relay_queries, relay_state
from outbox_mail.outbox.records import Outbox

from .broker import Broker

_BATCH: Final = 5000


def repair(
    connection: Connection[Any], outboxes: Iterable[Outbox], broker: Broker, defer: Callable[[Outbox], None]
) -> int | None:
    """If the broker lost its contents, free everything that was out, and leave a new mark.

    Returns how many rows were freed; None: nothing was lost, or this is the first start ever. It is one transaction,
    alone with ``AdvisoryLock.REPAIR``: no round is under way meanwhile, and of several relays one does it. Raises
    ``BrokerError``, ``SharedBrokerError`` and ``psycopg.Error``; then nothing is changed but perhaps the broker's mark.

    An outbox whose table cannot be updated is passed to ``defer``, and the caller runs ``unpublish_all`` on it later.
    """
    if broker.is_whole(relay_state.broker_mark(connection)):
        return None
    with connection.transaction():
        relay_state.lock_for_repair(connection)
        mark = relay_state.broker_mark(connection)
        if broker.is_whole(mark):
            return None
        new_mark = broker.leave_mark()
        freed = 0
        for outbox in outboxes:
            try:
                with connection.transaction():
                    freed += unpublish_all(connection, outbox)
            except psycopg.Error:
                defer(outbox)
        relay_state.remember_mark(connection, new_mark)
    return None if mark is None else freed


def unpublish_all(connection: Connection[Any], outbox: Outbox) -> int:
    """Mark every published, unclaimed row as unpublished, and return their number."""
    freed = 0
    while batch := relay_queries.free_out(connection, outbox, limit=_BATCH):
        freed += batch
    return freed
