"""Fills ``email_search``: the newest messages within a minute, and whatever else it lacks within an hour."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import WORDS
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction
from outbox_mail.outbox.retention import sleep

NEWEST: Final = 20_000
"""As many mails are found though they are not in yet."""
MAX_SECONDS: Final = 45.0
BATCH_SIZE: Final = 10_000
_PASS_SECONDS: Final = 3600.0
"""From the end of one pass through all messages to the beginning of the next."""
LATE_SECONDS: Final = 300.0
"""A row is as old as its transaction. What commits later than this is found by the next pass."""
_PAUSE_SHARE: Final = 0.2
_FIRST_ID: Final = UUID(int=0)
_LAST_ID: Final = UUID(int=2**128 - 1)

_MISSING: Final = "NOT EXISTS (SELECT FROM email_search s WHERE s.message_id = m.id)"
_ADD: Final = f"""INSERT INTO email_search (message_id, created_at, sent_at, words)
    SELECT m.id, m.created_at, m.sent_at, {WORDS} FROM %s m WHERE %s AND {_MISSING} ON CONFLICT DO NOTHING"""

_NEWEST: Final = f"""
    SELECT created_at, id FROM {MAIL.table} WHERE (created_at, id) > (%(at)s, %(id)s)
    ORDER BY created_at, id LIMIT 1 OFFSET %(limit)s - 1"""
_ADD_NEWEST: Final = _ADD % (
    MAIL.table,
    "(m.created_at, m.id) > (%(at)s, %(id)s) AND (m.created_at, m.id) <= (%(last_at)s, %(last_id)s)",
)

_SOURCES: Final = {MAIL.table: "id", MAIL.archive: "id", "email_search": "message_id"}
_NEXT_IDS: Final = " UNION ALL ".join(
    f"(SELECT {id_} AS id FROM {table} WHERE {id_} > %(after)s ORDER BY {id_} LIMIT %(limit)s)"
    for table, id_ in _SOURCES.items()
)
_LAST_ID_OF_BATCH: Final = f"SELECT id FROM ({_NEXT_IDS}) next ORDER BY id LIMIT 1 OFFSET %(limit)s - 1"
_ADD_BATCH: Final = tuple(
    _ADD % (table, "m.id > %(after)s AND m.id <= %(last)s") for table in (MAIL.table, MAIL.archive)
)
_GONE: Final = f"""NOT EXISTS (SELECT FROM {MAIL.table} m WHERE m.id = s.message_id)
        AND NOT EXISTS (SELECT FROM {MAIL.archive} m WHERE m.id = s.message_id)"""
_REMOVE_BATCH: Final = f"""
    DELETE FROM email_search s WHERE s.message_id > %(after)s AND s.message_id <= %(last)s AND {_GONE}"""


def fill(
    connection: Connection[Any],
    *,
    batch_size: int = BATCH_SIZE,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> None:
    """Add the newest messages. Then go on with a pass through all of them, if the last one ended an hour ago.

    A pass adds what is missing: rows that committed late, and those of before an upgrade. It removes the words of
    messages that retention or a person has deleted. What ``max_seconds`` leave undone is done by the next call. Two
    at once don't disturb each other. Between batches there is a pause, by ``wait``, whose True ends it.
    """
    connection.execute("INSERT INTO email_search_progress DEFAULT VALUES ON CONFLICT DO NOTHING")
    give_up_at = time.monotonic() + max_seconds
    for steps in (_newest(connection, batch_size), _pass(connection, batch_size)):
        began_at = time.monotonic()
        for _ in steps:
            now = time.monotonic()
            if now > give_up_at or wait(_PAUSE_SHARE * (now - began_at)):
                return
            began_at = time.monotonic()


def forget(connection: Connection[Any], ids: Sequence[UUID]) -> None:
    """Remove the words of these messages where neither the table nor the archive has them any more.

    Waits for the batch that upkeep may be adding: it might have read them before they were deleted.
    """
    with connection.transaction():
        connection.execute("SELECT FROM email_search_progress FOR UPDATE")
        connection.execute(f"DELETE FROM email_search s WHERE s.message_id = ANY (%s) AND {_GONE}", [list(ids)])


def _newest(connection: Connection[Any], batch_size: int) -> Iterator[None]:
    at, id_, more = None, _FIRST_ID, True
    while more:
        with connection.transaction():
            set_for_transaction(connection, BY_INDEX)
            progress = connection.execute(
                f"""SELECT coalesce(newest_until, (
                            SELECT created_at FROM {MAIL.table} ORDER BY created_at DESC LIMIT 1 OFFSET {NEWEST}
                        ), now()) - make_interval(secs => %s), now()
                    FROM email_search_progress FOR UPDATE SKIP LOCKED""",
                [LATE_SECONDS],
            ).fetchone()
            if progress is None:
                return
            begin_at, now = progress
            after = {"at": at or begin_at, "id": id_}
            last = connection.execute(_NEWEST, after | {"limit": batch_size}).fetchone()
            more = last is not None
            at, id_ = last or (datetime.max.replace(tzinfo=UTC), _LAST_ID)
            connection.execute(_ADD_NEWEST, after | {"last_at": at, "last_id": id_})
            # By SQL, rows may have been written that were made in the future.
            connection.execute("UPDATE email_search_progress SET newest_until = %s", [min(at, now)])
        yield


def _pass(connection: Connection[Any], batch_size: int) -> Iterator[None]:
    after = _FIRST_ID
    while after != _LAST_ID:
        with connection.transaction():
            progress = connection.execute(
                """SELECT passed_id, coalesce(complete_at < now() - make_interval(secs => %s), true)
                    FROM email_search_progress FOR UPDATE SKIP LOCKED""",
                [_PASS_SECONDS],
            ).fetchone()
            if progress is None or (progress[0] is None and not progress[1]):
                return
            after = _batch(connection, progress[0] or _FIRST_ID, batch_size)
            connection.execute("UPDATE email_search_progress SET passed_id = %s", [after])
            if after == _LAST_ID:
                connection.execute("UPDATE email_search_progress SET passed_id = NULL, complete_at = now()")
        yield


def _batch(connection: Connection[Any], after: UUID, batch_size: int) -> UUID:
    """Put the words of the next messages in order, by id; returns up to which one."""
    set_for_transaction(connection, BY_INDEX)
    found = connection.execute(_LAST_ID_OF_BATCH, {"after": after, "limit": batch_size}).fetchone()
    given = {"after": after, "last": found[0] if found else _LAST_ID}
    for sql in (*_ADD_BATCH, _REMOVE_BATCH):
        connection.execute(sql, given)
    return given["last"]
