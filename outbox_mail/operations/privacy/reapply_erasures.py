"""Erase data again after a backup restore has brought it back."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.privacy import erasure, erasure_log
from outbox_mail.operations.privacy.erase_events import erase_events_by_id, find_unerased_events
from outbox_mail.operations.privacy.erasure_log import ERASE, FORGET, REDACT, ErasureEntry
from outbox_mail.operations.privacy.stop_delivery import cancel_events, cancel_messages
from outbox_mail.outbox.db.connections import extend_timeout
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS, set_transaction_parameters
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_REASON: Final = "erased before a backup was restored"


class RestoredData(NamedTuple):
    """Previously erased messages and events that are in the database again."""

    mail: Sequence[UUID]
    deliveries: Sequence[UUID]
    """The ids of event deliveries."""
    events: Sequence[UUID]
    """The ids of events whose data was restored."""
    confirmed: frozenset[UUID]
    """The ids whose original erasure is known to have completed, as opposed to having been interrupted."""


def find_restored_data(connection: Connection[Any], lists: Iterable[Path]) -> RestoredData:
    """Find the messages and events that are recorded as erased but exist in the database again.

    Erasures are read from the audit log and from the erasure log files in ``lists``. The files are needed because a
    restored audit log lacks the erasures that were made after the backup.
    """
    audit_rows = connection.execute(
        "SELECT channel, action, message_ids, messages IS NOT NULL FROM outbox_journal WHERE action = ANY (%s)",
        [[ERASE, FORGET]],
    )
    entries = [ErasureEntry(*row) for row in audit_rows]
    for path in lists:
        entries.extend(erasure_log.read_erasure_entries(path))
    ids: dict[tuple[str, str], set[UUID]] = {}
    confirmed: set[UUID] = set()
    for entry in entries:
        ids.setdefault((entry.channel, entry.action), set()).update(entry.ids)
        if entry.finished:
            confirmed.update(entry.ids)
    with extend_timeout(connection), connection.transaction():
        set_transaction_parameters(connection, {"statement_timeout": "0", **INDEX_SCAN_SETTINGS})
        return RestoredData(
            _find_existing_ids(connection, MAIL, ids.get((MAIL.name, ERASE), ())),
            _find_existing_ids(connection, EVENTS, ids.get((EVENTS.name, ERASE), ())),
            find_unerased_events(connection, sorted(ids.get((EVENTS.name, FORGET), ()))),
            frozenset(confirmed),
        )


def count_restored_mentions(connection: Connection[Any], lists: Iterable[Path]) -> int:
    """Count the emails and events in which an address was replaced after the restored backup was taken.

    These replacements cannot be repeated from the erasure log, because it does not contain the address.
    """
    entries = (entry for path in lists for entry in erasure_log.read_erasure_entries(path))
    ids = {id_ for entry in entries if entry.action == REDACT for id_ in entry.ids}
    for (recorded,) in connection.execute("SELECT message_ids FROM outbox_journal WHERE action = %s", [REDACT]):
        ids.difference_update(recorded)
    return len(_find_existing_ids(connection, MAIL, ids)) + len(find_unerased_events(connection, sorted(ids)))


def erase_restored_data(
    connection: Connection[Any], restored: RestoredData, *, by: str | None = None, erasure_log_path: str = ""
) -> erasure.ErasureResult:
    """Erase the messages and events that came back when a backup was restored.

    A message that was restored as PENDING is cancelled first, because it had already finished when it was originally
    erased. The same applies to the deliveries of an erased event. However, if the original erasure was interrupted, the
    PENDING message is kept and reported as refused.
    """
    done: list[UUID] = []
    refused: dict[UUID, str] = {}
    for outbox, ids in ((MAIL, restored.mail), (EVENTS, restored.deliveries)):
        waiting = _find_existing_ids(connection, outbox, restored.confirmed & set(ids), status=Status.PENDING)
        cancel_messages(connection, outbox, waiting, by=by, reason=_REASON)
        erased = erasure.erase_messages(
            connection, ids, by=by, reason=_REASON, outbox=outbox, erasure_log_path=erasure_log_path
        )
        done += erased.done
        refused |= erased.refused
    if restored.events:
        cancel_events(connection, sorted(restored.confirmed.intersection(restored.events)), by=by, reason=_REASON)
        erased_events = erase_events_by_id(
            connection, restored.events, by=by, reason=_REASON, erasure_log_path=erasure_log_path
        )
        done += erased_events
        remaining = set(restored.events) - set(erased_events)
        refused |= dict.fromkeys(
            sorted(remaining),
            "the event is still being delivered: keep delivery paused, and run this again in a few minutes",
        )
    return erasure.ErasureResult(done, refused, [])


def _find_existing_ids(
    connection: Connection[Any], outbox: Outbox, ids: Iterable[UUID], status: Status | None = None
) -> list[UUID]:
    """Return the ids of the given messages that exist in the database.

    If ``status`` is given, only messages with that status are included. Otherwise, the archive is searched too.
    """
    query = f"SELECT id FROM {outbox.table} WHERE id = ANY (%(ids)s)"
    if status:
        query += f" AND status = '{status}'"
    else:
        query += f" UNION SELECT id FROM {outbox.archive} WHERE id = ANY (%(ids)s)"
    existing: list[UUID] = []
    for batch in erasure.split_into_batches(sorted(ids)):
        existing += [id_ for (id_,) in connection.execute(query, {"ids": batch})]
    return existing
