"""Build the timeline of a message from its row, its attempts, its delivery feedback and the audit log."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, Cursor

from outbox_mail.constants import APPLICATION_CANCEL_CODE, ORDERING_HOLD_ID, REPLACED_CODE
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import AuditEntry, list_audit_entries
from outbox_mail.operations.feedback.delivery_state import fetch_delivery_states
from outbox_mail.operations.formatting import format_time_with_zone
from outbox_mail.operations.messages.action_registry import ACTIONS
from outbox_mail.operations.messages.delivery_report import UNNAMED_RECIPIENT, get_state_label
from outbox_mail.operations.messages.masked_errors import unmask_errors
from outbox_mail.operations.messages.missing import build_not_found_error
from outbox_mail.operations.messages.ordering import find_blocking_message
from outbox_mail.operations.messages.related_waits import list_related_waits
from outbox_mail.operations.messages.sent_content import SentContent, reconstruct_content
from outbox_mail.operations.messages.state import fetch_current_hold
from outbox_mail.operations.row_loading import FAR_FUTURE, open_dict_cursor, read_column_privileges
from outbox_mail.outbox.deliver.provider import RecipientState
from outbox_mail.outbox.message_state import DISMISSED_STATES
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status
from outbox_mail.text import format_quantity

__all__ = ["SentContent", "Timeline", "TimelineEntry", "build_timeline", "reconstruct_content"]

_MAX_LISTED: Final = 20
_MAX_REPEATED_FAILURES: Final = 3
"""If the same failure occurs more than this many times in a row, the timeline shows it as a single entry."""
_ACTION_LABELS: Final = {
    **{action.name: action.done for action in ACTIONS.values()},
    "retry": "retried",
    "download": "downloaded",
    "view": "parameters viewed",
    "replay": "replayed",
    "forget": "payload erased",
    "redact": "address erased",
}
_HOLD_LABELS: Final = {
    "pause": "paused",
    "resume": "resumed",
    "end": "pause ended",
    "hold": "provider held",
    "lift": "provider recovered",
}
_JSON_LABELS: Final = {
    "enqueued": "asked for",
    "failed": "given up",
    "deferred": "put off",
    "waiting": "waits",
    "pause ended": "pause over",
    "provider recovered": "provider works",
    "expired": "given up",
    "stopped": "given up",
    "replayed": "replay",
    "payload erased": "forget",
    "address erased": "redact",
}
"""Maps display labels to the labels in JSON output, which must stay stable for scripts."""
_MIN_HOLD_DELAY: Final = timedelta(minutes=1)
"""A timeline omits past pauses and provider outages if the message finished in less than this time."""
_MAX_CLOCK_SKEW: Final = timedelta(minutes=5)
_OPERATOR_NOTES: Final = ("requeued by ", "replayed by ")
"""The prefixes of the notes that operators' actions store in ``error_message``."""
_ORIGINAL_ERROR: Final = re.compile(r" \(was (\w+): (.*?)\)?$", re.DOTALL)
"""The failure that discarding or skipping a message keeps after the operator's note."""
_CONTENT_COLUMNS: Final = frozenset({"parameters", "parameter_types", "headers", "attachments", "history"})
_EVENT_SQL: Final = "SELECT type, entity_type, entity_id, seq, occurred_at, created_at FROM outbox_events WHERE id = %s"


class TimelineEntry(NamedTuple):
    """An entry in a message's timeline."""

    at: datetime | None
    """When this step happened, or None if the time was not recorded."""
    what: str
    """A short label, such as ``enqueued``, ``published``, ``claimed``, ``attempt failed``, ``held`` or ``accepted``."""
    details: str
    """A description of the step, such as the server's response. It may be empty, and it may contain email addresses."""
    message: UUID | None = None
    """The id of another message that the entry refers to."""

    def as_json(self) -> dict[str, Any]:
        """Return the timeline entry as a dict for ``--json`` output."""
        return self._asdict() | {"what": _JSON_LABELS.get(self.what, self.what)}


@dataclass(frozen=True, slots=True)
class Timeline:
    """The history of a message, in chronological order."""

    events: Sequence[TimelineEntry]


class _SortableEntry(NamedTuple):
    """A timeline entry with a sort key, which is set even if the entry has no recorded time."""

    at: datetime
    step: TimelineEntry


def build_timeline(connection: Connection[Any], id_: UUID, outbox: Outbox = MAIL) -> Timeline:
    """Return the chronological history of a message, even if the message has been archived.

    For an event, ``id_`` may be the event id or a delivery id. Some steps are not stored and so cannot be shown. For
    example, if a message was published to the broker several times, only the last time appears.

    Raises ``NotFoundError`` if the message does not exist.
    """
    with open_dict_cursor(connection) as cursor:
        condition = "m.id = %(id)s OR m.event_id = %(id)s" if outbox.has_destinations else "m.id = %(id)s"
        rows = cursor.execute(
            f"{_build_select_message_sql(cursor, outbox.table)} WHERE {condition}", {"id": id_}
        ).fetchall()
        known = [row["id"] for row in rows]
        rows += cursor.execute(
            f"{_build_select_message_sql(cursor, outbox.archive)} WHERE ({condition}) AND m.id <> ALL (%(known)s)",
            {"id": id_, "known": known},
        ).fetchall()
        event = rows[0]["event_id"] if rows and outbox.has_destinations else id_
        emitted = cursor.execute(_EVENT_SQL, [event]).fetchone() if outbox.has_destinations else None
        if not rows and emitted is None:
            raise build_not_found_error(connection, id_, outbox)
        entries = list(_describe_emitted_event(emitted)) if emitted else []
        decisions = list_audit_entries(connection, message={id_, event, *(row["id"] for row in rows)}, ids=0).entries
        entries += [
            _describe_resend(entry, id_) if entry.action == "resend" else _describe_operator_action(entry)
            for entry in decisions
        ]
        # Avoid listing a cancellation twice, from both the audit log and the row.
        logged_actions = {entry.action for entry in decisions} if len(rows) == 1 else set()
        for row in rows:
            # Do not prepare the statement: a migration may add a column during this session.
            attempts = cursor.execute(
                f"SELECT * FROM {outbox.attempts} WHERE message_id = %s ORDER BY id", [row["id"]], prepare=False
            ).fetchall()
            unmask_errors(connection, outbox, row, attempts)
            hold = fetch_current_hold(cursor, row, outbox) if row["status"] == Status.PENDING else None
            entries += _build_message_entries(row, attempts, hold, logged_actions, outbox)
            if hold is None:
                entries += _describe_past_holds(cursor, row, outbox)
            if row["hold_id"] == ORDERING_HOLD_ID:
                entries.append(_describe_ordering_wait(connection, row, outbox))
            if outbox.receives_feedback:
                entries += _describe_feedback(connection, row)
    return Timeline([entry.step for entry in sorted(entries, key=lambda entry: entry.at)])


def _build_select_message_sql(cursor: Cursor[dict[str, Any]], table: str) -> str:
    """Return a SELECT statement for all columns except the message content, which some database roles may not read."""
    selected = [f'm."{name}"' for name in read_column_privileges(cursor, table) if name not in _CONTENT_COLUMNS]
    return f"SELECT {', '.join(selected)} FROM {table} m"


def _describe_hold_target(hold: Mapping[str, Any], outbox: Outbox) -> str:
    if hold["scope"] == "all":
        return f"all {outbox.plural_noun}"
    return f"{outbox.provider_label if hold['scope'] == 'provider' else hold['scope']} {hold['value']}"


def _describe_destination(row: Mapping[str, Any], outbox: Outbox) -> str:
    return f"for {row[outbox.provider_column]}" if outbox.has_destinations else ""


def _describe_emitted_event(event: Mapping[str, Any]) -> Iterator[_SortableEntry]:
    entity = f"{event['entity_type']}:{event['entity_id']}"
    happened = f"occurred at {format_time_with_zone(event['occurred_at'])}"
    yield _make_entry(event["created_at"], "emitted", f"{event['type']}, number {event['seq']} of {entity}; {happened}")


def _build_message_entries(
    row: Mapping[str, Any],
    attempts: Sequence[Mapping[str, Any]],
    hold: Mapping[str, Any] | None,
    logged_actions: set[str],
    outbox: Outbox,
) -> Iterator[_SortableEntry]:
    to = _describe_destination(row, outbox)
    created = "routed" if outbox.has_destinations else "enqueued"
    yield _make_entry(row["created_at"], created, _join_details([to, *_describe_schedule(row)]))
    if row["published_at"]:
        again = "most recent publication" if row["claims"] > 1 else ""
        yield _make_entry(row["published_at"], "published", _join_details([to, again]))
    yield from _describe_last_claim(row, attempts, to)
    for (provider, message, code), group in groupby(attempts, itemgetter("provider", "error_message", "error_code")):
        repeats = list(group)
        # A destination's error message often starts with its name already.
        prefix = f"{provider}: " if provider and not message.startswith(f"{provider} ") else ""
        details = f"{prefix}{message} ({code})"
        if len(repeats) > _MAX_REPEATED_FAILURES:
            details = f"{len(repeats)} times since {format_time_with_zone(repeats[0]['failed_at'])}: {details}"
            repeats = repeats[-1:]
        yield from (_make_entry(attempt["failed_at"], "attempt failed", details) for attempt in repeats)
    yield from _describe_outcome(row, attempts, to, logged_actions)
    if row["status"] != Status.SENT:
        yield from _describe_partial_acceptance(row, attempts)
    if row["status"] == Status.PENDING:
        yield from _describe_pending_message(row, attempts, hold, outbox)
    if "archived_at" in row:
        lost = row["attempt_count"] if not attempts else 0
        note = f"failed attempts: {lost}. Their details are not archived" if lost else ""
        yield _make_entry(row["archived_at"], "archived", note)


def _describe_feedback(connection: Connection[Any], row: Mapping[str, Any]) -> Iterator[_SortableEntry]:
    """Yield the latest notification of each kind for each recipient."""
    for state in fetch_delivery_states(connection, [row["id"]]).get(row["id"], []):
        for feedback in {feedback.kind: feedback for feedback in state.history}.values():
            at = feedback.occurred_at or row["created_at"]
            # A provider's clock is not ours, and it may report a delivery before the worker has recorded the send.
            if row["sent_at"] and at < row["sent_at"] < at + _MAX_CLOCK_SKEW:
                at = row["sent_at"]
            code = "" if feedback.code in feedback.text else feedback.code
            details = f"for {state.recipient or UNNAMED_RECIPIENT}{_format_reason(f'{code} {feedback.text}'.strip())}"
            step = TimelineEntry(feedback.occurred_at, get_state_label(feedback.kind), details)
            yield _SortableEntry(max(at, row["created_at"]), step)


def _describe_past_holds(
    cursor: Cursor[dict[str, Any]], row: Mapping[str, Any], outbox: Outbox
) -> Iterator[_SortableEntry]:
    """Yield a timeline entry for each start or end of a pause or provider outage that affected the message."""
    ended_at = row["sent_at"] or row["failed_at"]
    if ended_at and ended_at - max(row["created_at"], row["send_at"] or row["created_at"]) < _MIN_HOLD_DELAY:
        return
    rows = cursor.execute(
        f"""SELECT noted_at, action, done_by, reason, about ->> 'scope' AS scope, about ->> 'value' AS value
            FROM outbox_journal WHERE channel = %(channel)s AND action = ANY (%(actions)s)
                AND noted_at BETWEEN %(from)s AND coalesce(%(until)s, now())
                AND (about ->> 'scope' = 'all' OR about ->> 'scope' = 'tag' AND about ->> 'value' = ANY (%(tags)s)
                    OR (about ->> 'scope', about ->> 'value') IN (('{outbox.kind}', %(kind)s), (%(by)s, %(provider)s)))
            ORDER BY id LIMIT {_MAX_LISTED}""",
        {
            "channel": outbox.name,
            "actions": list(_HOLD_LABELS),
            "from": row["created_at"],
            "until": ended_at,
            "tags": row["tags"],
            "kind": row[outbox.kind],
            "by": outbox.provider_column,
            "provider": row[outbox.provider_column],
        },
    ).fetchall()
    for entry in rows:
        yield _make_entry(
            entry["noted_at"],
            _HOLD_LABELS[entry["action"]],
            f"{_describe_hold_target(entry, outbox)} by {entry['done_by']}{_format_reason(entry['reason'])}",
        )


def _describe_ordering_wait(connection: Connection[Any], row: Mapping[str, Any], outbox: Outbox) -> _SortableEntry:
    to = _describe_destination(row, outbox)
    first = find_blocking_message(connection, outbox, row["id"], row["ordering_key"])
    if first is None and outbox.has_destinations and (waits := list_related_waits(connection, row["id"])):
        details = _join_details([to, f"blocked by {waits[0].description}"])
        return _SortableEntry(FAR_FUTURE, TimelineEntry(None, "waiting", details, waits[0].event_id))
    if first is None:
        return _SortableEntry(
            FAR_FUTURE, TimelineEntry(None, "waiting", _join_details([to, "no longer blocked by an earlier message"]))
        )
    behind = f"blocked by {first.id}, which has the same ordering key and is {first.description}"
    return _SortableEntry(FAR_FUTURE, TimelineEntry(None, "waiting", _join_details([to, behind]), first.id))


def _describe_operator_action(entry: AuditEntry) -> _SortableEntry:
    others = (entry.messages or 1) - 1
    with_others = f", with {others:,} more" if others > 0 else ""
    # A bulk action writes its audit entry before it changes the first message.
    caveat = (
        "; the action is still running or was interrupted, and may not have reached this message"
        if entry.unfinished
        else ""
    )
    done = _ACTION_LABELS.get(entry.action, entry.action)
    return _make_entry(entry.noted_at, done, f"by {entry.done_by}{with_others}{_format_reason(entry.reason)}{caveat}")


def _describe_resend(entry: AuditEntry, id_: UUID) -> _SortableEntry:
    """Return the entry that links an email to its copy, or the copy to the original."""
    original, copy = UUID(entry.about["original"]), UUID(entry.about["copy"])
    what, relation, other = ("resent", "as", copy) if id_ == original else ("copied", "from", original)
    redirected = " to a corrected address" if entry.about.get("redirected") else ""
    details = f"{relation} {other}{redirected} by {entry.done_by}{_format_reason(entry.reason)}"
    return _SortableEntry(entry.noted_at, TimelineEntry(entry.noted_at, what, details, other))


def _format_reason(reason: str | None) -> str:
    return f": {reason}" if reason else ""


def _describe_last_claim(
    row: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]], to: str
) -> Iterator[_SortableEntry]:
    if row["status"] == Status.SENDING:
        yield _make_entry(row["locked_at"], "claimed", _join_details([to, "a worker is sending it"]))
    elif (ended_at := row["sent_at"] or row["failed_at"]) and row["claims"]:
        # The claim's time is not stored, so list it just before its result, which may be a failed attempt.
        at = min([ended_at, *(attempt["failed_at"] for attempt in attempts if attempt["claim"] == row["claims"])])
        times = "" if row["claims"] == 1 else f", {row['claims']} times in all"
        yield _SortableEntry(at, TimelineEntry(None, "claimed", _join_details([to, f"by a worker{times}"])))


def _describe_outcome(
    row: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]], to: str, logged_actions: set[str]
) -> Iterator[_SortableEntry]:
    if row["status"] == Status.SENT:
        yield _make_entry(row["sent_at"], "accepted", _join_details(_describe_provider_acceptance(row)))
    elif row["error_code"] == APPLICATION_CANCEL_CODE:
        # The time is not stored if the email had already failed, or if an operator had already stopped it.
        is_time_known = not attempts and not logged_actions & {"cancel", "discard"}
        step = TimelineEntry(row["failed_at"] if is_time_known else None, "cancelled", "by the application")
        yield _SortableEntry(row["failed_at"] if is_time_known else FAR_FUTURE, step)
    elif row["error_code"] == REPLACED_CODE:
        # A dead letter keeps the time of its failure, so the time of the replacement is known only without attempts.
        details = _join_details([to, (row["error_message"] or "").removeprefix("replaced ")])
        if attempts:
            yield _SortableEntry(FAR_FUTURE, TimelineEntry(None, "replaced", details))
        else:
            yield _make_entry(row["failed_at"], "replaced", details)
    elif row["status"] == Status.FAILED:
        code, message = row["error_code"], row["error_message"] or ""
        # Discarding or skipping happened later and has its own entry.
        while code in DISMISSED_STATES and (original := _ORIGINAL_ERROR.search(message)):
            code, message = original.groups()
        if code == "expired":
            yield _make_entry(row["failed_at"], "expired", _join_details([to, "still waiting at its expiry time"]))
        elif code != "cancelled":
            reason = "no further attempts" if attempts and attempts[-1]["error_message"] == message else message
            details = "" if code in DISMISSED_STATES else f"{reason} ({code})".strip()
            yield _make_entry(row["failed_at"], "failed", _join_details([to, details]))
        elif not logged_actions & {"cancel", "skip"}:
            yield _make_entry(row["failed_at"], "stopped", _join_details([to, message or code]))


def _describe_partial_acceptance(
    row: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]]
) -> Iterator[_SortableEntry]:
    """Yield an entry if a message that is not SENT has already been accepted for some of its recipients."""
    if accepted := list(_select_outcomes(row, RecipientState.ACCEPTED)):
        more = f" and {len(accepted) - _MAX_LISTED:,} more" if len(accepted) > _MAX_LISTED else ""
        step = TimelineEntry(None, "partly accepted", f"for {', '.join(accepted[:_MAX_LISTED])}{more}")
        deferrals = [attempt["failed_at"] for attempt in attempts if attempt["error_code"] == "recipients_deferred"]
        yield _SortableEntry(min(deferrals, default=row["created_at"]), step)


def _select_outcomes(row: Mapping[str, Any], state: RecipientState) -> dict[str, Mapping[str, Any]]:
    outcomes = row["outcomes"] if isinstance(row["outcomes"], dict) else {}
    return {name: each for name, each in outcomes.items() if isinstance(each, dict) and each.get("state") == state}


def _describe_provider_acceptance(row: Mapping[str, Any]) -> Iterator[str]:
    provider = row["provider"] or row.get("destination")
    provider_id = f"with id {row['provider_message_id']}" if row["provider_message_id"] else ""
    yield f"by {provider} {provider_id}".strip() if provider else provider_id
    refused = [
        f"refused for {address}: {' '.join(filter(None, (str(result.get('code', '')), str(result.get('text', '')))))}"
        for address, result in _select_outcomes(row, RecipientState.REFUSED).items()
    ]
    yield from refused[:_MAX_LISTED]
    if len(refused) > _MAX_LISTED:
        yield f"refused for {format_quantity(len(refused) - _MAX_LISTED, 'more recipient')}"
    if row["error_message"] and not refused:
        yield row["error_message"]
    if row["staging"]:
        yield f"staging: {row['staging']}"


def _describe_pending_message(
    row: Mapping[str, Any], attempts: Sequence[Mapping[str, Any]], hold: Mapping[str, Any] | None, outbox: Outbox
) -> Iterator[_SortableEntry]:
    """Yield the timeline entries that explain why a PENDING message is waiting and when it is due."""
    to, error = _describe_destination(row, outbox), row["error_message"]
    if error and not error.startswith(_OPERATOR_NOTES) and error not in {each["error_message"] for each in attempts}:
        yield _SortableEntry(FAR_FUTURE, TimelineEntry(None, "deferred", _join_details([to, error])))
    if hold is not None:
        since = format_time_with_zone(hold["starts_at"] or hold["created_at"])
        until = f", until {format_time_with_zone(hold['until'])}" if hold["until"] else ""
        details = f"{_describe_hold_target(hold, outbox)} by {hold['held_by']} since {since}{until}: {hold['reason']}"
        yield _SortableEntry(FAR_FUTURE, TimelineEntry(None, "held", details))
    elif row["hold_id"] != ORDERING_HOLD_ID:
        yield _SortableEntry(FAR_FUTURE, TimelineEntry(row["due_at"], "due", _join_details([to, "earliest send time"])))


def _describe_schedule(row: Mapping[str, Any]) -> Iterator[str]:
    if row["send_at"] and row["send_at"] > row["created_at"]:
        yield f"scheduled for {format_time_with_zone(row['send_at'])}"
    if row["expires_at"] and row["expires_at"].year < FAR_FUTURE.year:
        yield f"expires at {format_time_with_zone(row['expires_at'])}"


def _make_entry(at: datetime, what: str, details: str) -> _SortableEntry:
    return _SortableEntry(at, TimelineEntry(at, what, details))


def _join_details(parts: Iterable[str]) -> str:
    return "; ".join(part for part in parts if part)
