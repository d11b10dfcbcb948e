"""Repeats erasures after a backup was restored, which brought back what they had removed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.messages.actions import CANCEL, act_on_all, who
from outbox_mail.operations.privacy import erasure, erasure_log
from outbox_mail.operations.privacy.erase_events import forget_again, say_something
from outbox_mail.operations.privacy.erasure_log import ERASE, FORGET, Listed
from outbox_mail.outbox.db.connections import patient
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_REASON: Final = "erased before a backup was restored"


class Returned(NamedTuple):
    """What was erased once and is there."""

    mail: Sequence[UUID]
    deliveries: Sequence[UUID]
    """Of events to their destinations."""
    events: Sequence[UUID]
    """Those that say something again."""
    gone: frozenset[UUID]
    """What had been erased for certain. Of the others, an erasure that broke off may not have reached some."""


def find(connection: Connection[Any], lists: Iterable[Path]) -> Returned:
    """What the journal and these files call erased, and the database has all the same.

    The journal alone is not enough: a restored one lacks what was erased after the backup.
    """
    noted = connection.execute(
        "SELECT channel, action, message_ids, messages IS NOT NULL FROM outbox_journal WHERE action = ANY (%s)",
        [[ERASE, FORGET]],
    )
    ids: dict[tuple[str, str], set[UUID]] = {}
    gone: set[UUID] = set()
    for one in (*(Listed(*row) for row in noted), *(listed for path in lists for listed in erasure_log.read(path))):
        ids.setdefault((one.channel, one.action), set()).update(one.ids)
        gone.update(one.ids if one.finished else ())
    with patient(connection), connection.transaction():
        set_for_transaction(connection, {"statement_timeout": "0", **BY_INDEX})
        return Returned(
            _there(connection, MAIL, ids.get((MAIL.name, ERASE), ())),
            _there(connection, EVENTS, ids.get((EVENTS.name, ERASE), ())),
            say_something(connection, sorted(ids.get((EVENTS.name, FORGET), ()))),
            frozenset(gone),
        )


def erase(
    connection: Connection[Any], returned: Returned, *, by: str | None = None, listed_in: str = ""
) -> erasure.Erased:
    """Erase it again. What waits to be sent is cancelled first: it had been sent, or given up, when it was erased.

    Where it is not certain that a message had been erased, one that waits stays, and is among the refused.
    """
    done: list[UUID] = []
    refused: dict[UUID, str] = {}
    for outbox, ids in ((MAIL, returned.mail), (EVENTS, returned.deliveries)):
        if waiting := _there(connection, outbox, returned.gone & set(ids), status=Status.PENDING):
            act_on_all(connection, CANCEL, waiting, by=who(by), reason=_REASON, outbox=outbox)
        erased = erasure.erase(connection, ids, by=by, reason=_REASON, outbox=outbox, listed_in=listed_in)
        done += erased.done
        refused |= erased.refused
    if returned.events:
        forgotten = forget_again(connection, returned.events, by=by, reason=_REASON, listed_in=listed_in)
        done += forgotten
        left = set(returned.events) - set(forgotten)
        refused |= dict.fromkeys(sorted(left), "the event waits for a destination: run this again when it is through")
    return erasure.Erased(done, refused, [])


def _there(
    connection: Connection[Any], outbox: Outbox, ids: Iterable[UUID], status: Status | None = None
) -> list[UUID]:
    """Those that the table has, or without a ``status`` the archive."""
    query = f"SELECT id FROM {outbox.table} WHERE id = ANY (%(ids)s)"
    query += (
        f" AND status = '{status}'" if status else f" UNION SELECT id FROM {outbox.archive} WHERE id = ANY (%(ids)s)"
    )
    found: list[UUID] = []
    for some in erasure.batches(sorted(ids)):
        found += [id_ for (id_,) in connection.execute(query, {"ids": some})]
    return found
