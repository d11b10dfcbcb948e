"""What became of one message, in order, as far as its rows know it; and its mail as it was sent."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, Cursor

from outbox_mail.constants import TURN_HOLD
from outbox_mail.errors import NotFoundError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import Entry, history
from outbox_mail.operations.formatting import dated
from outbox_mail.operations.messages.ordering import first_before
from outbox_mail.operations.messages.sent_content import AsSent, as_sent
from outbox_mail.operations.row_loading import FAR_FUTURE, columns, dict_cursor
from outbox_mail.outbox.deliver.provider import State
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

__all__ = ["AsSent", "Step", "Story", "as_sent", "story"]

_SHOWN: Final = 20
_TOLD_ALONE: Final = 3
"""As many equal failures in a row. Of more there is one line."""
_DONE: Final = {"requeue": "requeued", "cancel": "cancelled", "discard": "discarded", "skip": "skipped"}
_HOLDS: Final = {
    "pause": "paused",
    "resume": "resumed",
    "end": "pause over",
    "hold": "provider held",
    "lift": "provider works",
}
_WAITED: Final = timedelta(minutes=1)
"""A message that ended sooner has not waited for anybody."""
_UNKNOWN: Final = "when is not written down"
_CONTENTS: Final = frozenset({"parameters", "headers", "attachments"})
_EMITTED: Final = "SELECT type, entity_type, entity_id, seq, occurred_at, created_at FROM outbox_events"


class Step(NamedTuple):
    """One thing that happened to a message."""

    at: datetime | None
    """None: nobody wrote down when. It stands at its place all the same."""
    what: str
    """In a word or two: ``asked for``, ``published``, ``claimed``, ``attempt failed``, ``held``, ``accepted``, …"""
    details: str
    """The rest in words, the server's own among them. May hold addresses; may be empty."""
    message: UUID | None = None
    """The other message that it names."""


@dataclass(frozen=True, slots=True)
class Story:
    """A message's steps, the first one first."""

    events: Sequence[Step]


class _Placed(NamedTuple):
    """A step and when it stands in the story, which is also known of one without a time."""

    at: datetime
    step: Step


def story(connection: Connection[Any], id_: UUID, outbox: Outbox = MAIL) -> Story:
    """What happened to a message, also to one in the archive. Changes nothing.

    ``id_`` of an event may be its own, as its receivers know it, or that of one delivery. Only what rows know is told:
    of several publications the last one, of holds that are over when they began and ended. Raises ``NotFoundError``.
    """
    with dict_cursor(connection) as cursor:
        which = "m.id = %(id)s OR m.event_id = %(id)s" if outbox.route else "m.id = %(id)s"
        rows = cursor.execute(f"{_row_sql(cursor, outbox.table)} WHERE {which}", {"id": id_}).fetchall()
        known = [row["id"] for row in rows]
        rows += cursor.execute(
            f"{_row_sql(cursor, outbox.archive)} WHERE ({which}) AND m.id <> ALL (%(known)s)",
            {"id": id_, "known": known},
        ).fetchall()
        event = rows[0]["event_id"] if rows and outbox.route else id_
        emitted = cursor.execute(f"{_EMITTED} WHERE id = %s", [event]).fetchone() if outbox.route else None
        if not rows and emitted is None:
            raise NotFoundError(f"id: there is no message {id_}. It may have been removed by retention")
        placed = list(_emitted(emitted)) if emitted else []
        decisions = history(connection, message={id_, event, *(row["id"] for row in rows)}, ids=0).entries
        placed += [_decided(each) for each in decisions]
        # Whose word ended it is told once.
        told = {each.action for each in decisions} if len(rows) == 1 else set()
        for row in rows:
            ids = {"id": row["id"], "hold": row["hold_id"]}
            # Unprepared: a migration may add a column while this session lasts.
            attempts = cursor.execute(
                f"SELECT * FROM {outbox.attempts} WHERE message_id = %(id)s ORDER BY id", ids, prepare=False
            ).fetchall()
            hold = cursor.execute(f"SELECT * FROM {outbox.holds} WHERE id = %(hold)s", ids, prepare=False).fetchone()
            placed += _steps(row, attempts, hold, told, outbox)
            if hold is None:
                placed += _held_meanwhile(cursor, row, outbox)
            if row["hold_id"] == TURN_HOLD:
                placed.append(_in_line(connection, row, outbox))
    return Story([each.step for each in sorted(placed, key=lambda each: each.at)])


def _row_sql(cursor: Cursor[dict[str, Any]], table: str) -> str:
    """Without what the message says, which some roles may not read."""
    wanted = [f'm."{name}"' for name in columns(cursor, table) if name not in _CONTENTS]
    return f"SELECT {', '.join(wanted)} FROM {table} m"


def _emitted(event: Mapping[str, Any]) -> Iterator[_Placed]:
    entity = f"{event['entity_type']}:{event['entity_id']}"
    happened = f"it happened at {dated(event['occurred_at'])}"
    yield _at(event["created_at"], "emitted", f"{event['type']}, number {event['seq']} of {entity}; {happened}")


def _steps(
    row: Mapping[str, Any],
    attempts: Sequence[Mapping[str, Any]],
    hold: Mapping[str, Any] | None,
    decided: set[str],
    outbox: Outbox,
) -> Iterator[_Placed]:
    to = f"for {row[outbox.route]}" if outbox.route else ""
    yield _at(row["created_at"], "routed" if outbox.route else "asked for", _joined([to, *_wanted(row)]))
    if row["published_at"]:
        again = "for the last time" if row["claims"] > 1 else ""
        yield _at(row["published_at"], "published", _joined([to, again]))
    for (provider, message, code), group in groupby(attempts, itemgetter("provider", "error_message", "error_code")):
        equal = list(group)
        said = f"{provider}: {message} ({code})" if provider else f"{message} ({code})"
        if len(equal) > _TOLD_ALONE:
            said = f"{len(equal)} times since {dated(equal[0]['failed_at'])}: {said}"
            equal = equal[-1:]
        yield from (_at(attempt["failed_at"], "attempt failed", said) for attempt in equal)
    yield from _outcome(row, to, decided)
    if row["status"] == Status.PENDING:
        yield from _waits(row, attempts, hold, to)
    if "archived_at" in row:
        lost = row["attempt_count"] if not attempts else 0
        told = f"failed attempts: {lost}. What was said to them is not kept in the archive" if lost else ""
        yield _at(row["archived_at"], "archived", told)


def _held_meanwhile(cursor: Cursor[dict[str, Any]], row: Mapping[str, Any], outbox: Outbox) -> Iterator[_Placed]:
    """What began or ceased to hold messages of its kind while it was on its way."""
    ended_at = row["sent_at"] or row["failed_at"]
    if ended_at and ended_at - max(row["created_at"], row["send_at"] or row["created_at"]) < _WAITED:
        return
    found = cursor.execute(
        f"""SELECT noted_at, action, done_by, reason, about ->> 'scope' AS scope, about ->> 'value' AS value
            FROM outbox_journal WHERE channel = %(channel)s AND action = ANY (%(actions)s)
                AND noted_at BETWEEN %(from)s AND coalesce(%(until)s, now())
                AND (about ->> 'scope' = 'all' OR about ->> 'scope' = 'tag' AND about ->> 'value' = ANY (%(tags)s)
                    OR (about ->> 'scope', about ->> 'value') IN (('{outbox.kind}', %(kind)s), (%(by)s, %(provider)s)))
            ORDER BY id LIMIT {_SHOWN}""",
        {
            "channel": outbox.name,
            "actions": list(_HOLDS),
            "from": row["created_at"],
            "until": ended_at,
            "tags": row["tags"],
            "kind": row[outbox.kind],
            "by": outbox.route or "provider",
            "provider": row[outbox.route or "provider"],
        },
    ).fetchall()
    for each in found:
        target = "everything" if each["scope"] == "all" else f"{each['scope']} {each['value']}"
        yield _at(each["noted_at"], _HOLDS[each["action"]], f"{target} by {each['done_by']}{_because(each['reason'])}")


def _in_line(connection: Connection[Any], row: Mapping[str, Any], outbox: Outbox) -> _Placed:
    to = f"for {row[outbox.route]}" if outbox.route else ""
    first = first_before(connection, outbox, row["id"], row["ordering_key"])
    if first is None:
        return _Placed(FAR_FUTURE, Step(None, "waits", _joined([to, "its turn in its ordering key has just come"])))
    behind = f"behind {first.id}, the first of its ordering key: {first.in_words}"
    return _Placed(FAR_FUTURE, Step(None, "waits", _joined([to, behind]), first.id))


def _decided(entry: Entry) -> _Placed:
    others = (entry.messages or 1) - 1
    with_others = f", with {others:,} more" if others > 0 else ""
    # For many messages the entry is written before the first of them is changed.
    perhaps = "; it is under way or broke off, so perhaps not to this one" if entry.unfinished else ""
    done = _DONE.get(entry.action, entry.action)
    return _at(entry.noted_at, done, f"by {entry.done_by}{with_others}{_because(entry.reason)}{perhaps}")


def _because(reason: str | None) -> str:
    return f": {reason}" if reason else ""


def _outcome(row: Mapping[str, Any], to: str, decided: set[str]) -> Iterator[_Placed]:
    if row["status"] == Status.SENDING:
        yield _at(row["locked_at"], "claimed", _joined([to, "a worker is sending it"]))
        return
    ended_at = row["sent_at"] or row["failed_at"]
    if ended_at and row["claims"]:
        times = "once" if row["claims"] == 1 else f"{row['claims']} times"
        yield _Placed(ended_at, Step(None, "claimed", _joined([to, f"{times}; {_UNKNOWN}"])))
    if row["status"] == Status.SENT:
        yield _at(ended_at, "accepted", _joined(_accepted(row)))
    elif row["status"] == Status.FAILED and not (row["error_code"] == "cancelled" and "cancel" in decided):
        yield _at(ended_at, "given up", _joined([to, f"{row['error_message'] or ''} ({row['error_code']})".strip()]))


def _accepted(row: Mapping[str, Any]) -> Iterator[str]:
    calls_it = f", which calls it {row['provider_message_id']}" if row["provider_message_id"] else ""
    yield f"by {row['provider']}{calls_it}"
    outcomes = row["outcomes"] if isinstance(row["outcomes"], dict) else {}
    refused = [
        f"not for {address}: {' '.join(filter(None, (str(one.get('code', '')), str(one.get('text', '')))))}"
        for address, one in outcomes.items()
        if isinstance(one, dict) and one.get("state") == State.REFUSED
    ]
    yield from refused[:_SHOWN]
    if len(refused) > _SHOWN:
        yield f"nor for {len(refused) - _SHOWN} more"
    if row["error_message"] and not refused:
        yield row["error_message"]
    if row["staging"]:
        yield f"not production: {row['staging']}"


def _waits(
    row: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]], hold: Mapping[str, Any] | None, to: str
) -> Iterator[_Placed]:
    """What a message that is not finished has met without an attempt, and what it waits for."""
    told = {attempt["error_message"] for attempt in attempts}
    if row["error_message"] and row["error_message"] not in told:
        yield _Placed(FAR_FUTURE, Step(None, "put off", f"{row['error_message']}; {_UNKNOWN}"))
    if hold is not None:
        since = dated(hold["starts_at"] or hold["created_at"])
        until = f", until {dated(hold['until'])}" if hold["until"] else ""
        about = f"{hold['scope']} {hold['value']}".strip()
        yield _Placed(
            FAR_FUTURE,
            Step(None, "held", _joined([f"{about} by {hold['held_by']} since {since}{until}: {hold['reason']}"])),
        )
    elif row["hold_id"] != TURN_HOLD:
        yield _Placed(FAR_FUTURE, Step(row["due_at"], "due", _joined([to, "it is not sent before"])))


def _wanted(row: Mapping[str, Any]) -> Iterator[str]:
    if row["send_at"] and row["send_at"] > row["created_at"]:
        yield f"wanted not before {dated(row['send_at'])}"
    if row["expires_at"] and row["expires_at"].year < FAR_FUTURE.year:
        yield f"worthless after {dated(row['expires_at'])}"


def _at(at: datetime, what: str, details: str) -> _Placed:
    return _Placed(at, Step(at, what, details))


def _joined(parts: Iterable[str]) -> str:
    return "; ".join(part for part in parts if part)
