"""The journal: what people and the system decided, which outlives the messages that it was about."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.types.json import Jsonb

from outbox_mail.outbox.records import Outbox

SYSTEM: Final = "outbox-mail"
"""Who holds a provider that fails, and lifts that again."""
RESUME: Final = "resume"
"""The action of a person who lifts a hold."""
END: Final = "end"
"""A pause or maintenance that ended by itself."""
UNNAMED: Final = "unknown"
"""Who did it, where a program did not say."""
MAX_IDS: Final = 100_000
"""An entry names so many messages. It counts the others."""


def note(
    connection: Connection[Any],
    outbox: Outbox,
    action: str,
    *,
    by: str,
    reason: str,
    about: Mapping[str, Any] | None = None,
    messages: int | None = None,
    message_ids: Sequence[UUID] = (),
) -> int:
    """Write down one decision, in the transaction of what it changes where there is one; returns the entry's id.

    Nothing of it may be personal data, since nobody erases it: of a filter on an address say that there was one, and
    leave out what a provider answered.
    """
    [(entry,)] = connection.execute(
        """INSERT INTO outbox_journal (channel, action, done_by, reason, about, messages, message_ids)
            VALUES (%s, %s, %s, %s, %s, %s, %s) RETURNING id""",
        [outbox.name, action, by, reason, Jsonb(dict(about or {})), messages, list(message_ids[:MAX_IDS])],
    ).fetchall()
    return int(entry)


@contextmanager
def noting(
    connection: Connection[Any],
    outbox: Outbox,
    action: str,
    *,
    by: str,
    reason: str,
    about: Mapping[str, Any] | None = None,
    message_ids: Sequence[UUID],
) -> Iterator[list[UUID]]:
    """One entry for many messages that are changed one after the other, each in a transaction of its own.

    Put the ids of those that were changed into the list that it gives. The entry is written first, with all ids and
    without a number. So whatever ends the process, somebody can tell who began it.
    """
    entry = note(connection, outbox, action, by=by, reason=reason, about=about, message_ids=message_ids)
    done: list[UUID] = []
    try:
        yield done
    except BaseException:
        with suppress(psycopg.Error):
            settle(connection, entry, len(done), done)
        raise
    settle(connection, entry, len(done), done if len(done) < len(message_ids) else None)


def settle(connection: Connection[Any], entry: int, messages: int, message_ids: Sequence[UUID] | None = None) -> None:
    """Say in an entry that was written before its work how many messages that changed, and which; None: as it says."""
    ids = None if message_ids is None else list(message_ids[:MAX_IDS])
    connection.execute(
        "UPDATE outbox_journal SET messages = %s, message_ids = coalesce(%s, message_ids) WHERE id = %s",
        [messages, ids, entry],
    )
