"""Pausing and resuming: what must wait without being at fault, and whose word that is."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import PLANNER
from outbox_mail.errors import NotFoundError, OutboxMailError, RefusedError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import NOT_KEPT, label
from outbox_mail.operations.filters import Moment, aware, moment_parameters, moment_sql, storable
from outbox_mail.operations.formatting import command, dated
from outbox_mail.operations.holds.recurrence import first_time
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.operations.row_loading import any_cursor
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.claim_conditions import ONE_HOLD, in_force
from outbox_mail.outbox.holds.circuit_breaker import look_again
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

__all__ = ["Hold", "Scope", "change", "free", "lift", "list_holds", "pause", "resume", "target"]

FREE_BATCH: Final = 1000
_RECENT: Final = 10_000
ERROR_CODE: Final = "error code"
"""What else ``seen`` knows of, though nothing is held by it."""
_LOCKED_ROWS_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class Hold:
    """One hold of a channel."""

    id: int
    scope: str
    value: str
    reason: str
    held_by: str
    created_at: datetime
    until: datetime | None
    active: bool
    """False before it starts, and when ``until`` has passed: then the relay frees what it parked."""
    kind: str
    """``pause``: a person's; ``breaker``: the provider fails, and is held until a mail gets through; ``maintenance``:
    planned by a person, or by the file of destinations."""
    error_class: str | None
    """Of the provider's last failure; ``operator`` is for a person to mend."""
    error_code: str | None
    probe_at: datetime | None
    """When the next mail may try the provider."""
    starts_at: datetime | None
    """None: it was in force at once."""
    repeats: str | None = None
    """When it comes again: ``Sun 22:00-23:00 Europe/Istanbul``."""


_HOLD: Final = f"""h.id, h.scope, h.value, h.reason, h.held_by, h.created_at, h.until, {in_force("h")} AS active,
    h.kind, h.error_class, h.error_code, h.probe_at, h.starts_at, h.repeats"""
_IS_OVER: Final = "coalesce(h.until <= greatest(now(), h.starts_at), false)"
_HAS_BEGUN: Final = "coalesce(h.starts_at <= now(), true) AND coalesce(h.until > now(), true)"
_STARTS_IN_MINUTE: Final = """(%(starts_at)s::timestamptz IS NULL
    OR date_trunc('minute', h.starts_at) = date_trunc('minute', %(starts_at)s::timestamptz))"""
_IS_CANCELLABLE: Final = f"h.held_by <> '{PLANNER}' AND h.starts_at > now()"
# The id does not identify what an operator saw: rows are reused, and provider holds are renumbered.
_IS_UNCHANGED: Final = f"""h.created_at = %(created_at)s
    AND h.starts_at IS NOT DISTINCT FROM %(starts_at)s AND ({in_force("h")}) = %(active)s"""
_SHOWN: Final = f"""(h.kind = 'pause' OR h.kind = 'breaker' AND h.until IS NULL
    OR h.kind = 'maintenance' AND NOT {_IS_OVER})"""


def list_holds(connection: Connection[Any], outbox: Outbox = MAIL) -> list[Hold]:
    """All holds of people, those of providers that fail just now, and the next time of each planned maintenance.

    The oldest first.
    """
    with any_cursor(connection, class_row(Hold)) as cursor:
        return cursor.execute(
            f"""SELECT {_HOLD} FROM {outbox.holds} h WHERE {_SHOWN} AND NOT EXISTS (
                    SELECT FROM {outbox.holds} earlier WHERE h.held_by = '{PLANNER}' AND earlier.starts_at < h.starts_at
                    AND (earlier.value, earlier.reason, earlier.held_by) = (h.value, h.reason, h.held_by)
                    AND earlier.until > now())
                ORDER BY h.created_at, h.starts_at, h.id"""
        ).fetchall()


def pause(
    connection: Connection[Any],
    scope: str,
    value: str = "",
    *,
    by: str,
    reason: str,
    until: Moment | None = None,
    starts: Moment | None = None,
    repeat: str | None = None,
    outbox: Outbox = MAIL,
) -> Hold:
    """Hold back all messages, or those of one kind, provider, tag or ordering key.

    ``scope`` is one of ``Scope``, with ``Outbox.kind`` in the place of the template.

    From its commit on no message it covers is claimed; those being sent are finished. Nothing counts as an attempt.
    Relay and workers park what they meet. With ``starts`` (a time, or a duration from now) it begins by itself, and
    ``until`` (a time, or a duration from its start) lifts it. A hold of the same target whose time is over is taken
    over with what it parked.

    What is planned is maintenance: once at a time for a target of mail, any number of times for a destination of
    events. It raises no alert, and leaves a word in the journal of what waited. ``repeat`` stands for both times and
    plans it again and again: ``Sun 22:00-23:00 Europe/Istanbul``. A destination of events has no request under way when
    its maintenance starts.

    Raises ``RefusedError`` when another pause is in force, ``UsageError`` when ``until`` is over by then, by the
    database's clock, or ``repeat`` can't be read.
    """
    _check_target(scope, value)
    if repeat is not None:
        if starts is not None or until is not None:
            raise UsageError("repeat", "it has times of its own", "Leave out --from and --until")
        repeat, starts, until = first_time(connection, repeat)
    aware("until", until)
    aware("from", starts)
    begins = moment_sql("starts")
    ends = f"coalesce(%(until_at)s::timestamptz, coalesce({begins}, now()) + %(until_by)s::interval)"
    parameters = {
        "scope": scope,
        "value": value,
        "reason": why(reason),
        "held_by": who(by),
        "kind": "pause" if starts is None and repeat is None else "maintenance",
        "repeats": repeat,
        **moment_parameters("until", until, future=True),
        **moment_parameters("starts", starts, future=True),
    }
    _require_to_come(
        connection.execute(f"SELECT {ends} <= greatest(now(), {begins}), {ends} > now()", parameters).fetchone()
    )
    with connection.transaction(), any_cursor(connection, class_row(Hold)) as cursor:
        made = cursor.execute(
            f"""INSERT INTO {outbox.holds} AS h (scope, value, kind, reason, held_by, starts_at, until, repeats)
                VALUES (%(scope)s, %(value)s, %(kind)s, %(reason)s, %(held_by)s, {begins}, {ends}, %(repeats)s)
                {ONE_HOLD} DO UPDATE SET reason = excluded.reason, held_by = excluded.held_by,
                    starts_at = excluded.starts_at, until = excluded.until, created_at = now(), noted_id = NULL,
                    freed_at = NULL, repeats = excluded.repeats WHERE h.until <= now() AND h.repeats IS NULL
                RETURNING {_HOLD}""",
            parameters,
        ).fetchone()
        if made is not None:
            _note(connection, outbox, "pause", made)
    if made is None:
        raise RefusedError(
            f"{target(scope, value, outbox)} is paused already, or will be. See {command(outbox, 'status')}; "
            "change its reason or end with --change, or resume it first"
        )
    return made


def change(
    connection: Connection[Any],
    scope: str,
    value: str = "",
    *,
    by: str,
    reason: str | None = None,
    until: Moment | None = None,
    starts_at: datetime | None = None,
    outbox: Outbox = MAIL,
) -> Hold:
    """Give a person's hold another reason or another end; None leaves it. What it parked stays parked.

    ``until`` is a time, or a duration from now, or from a start that is to come. Of several planned ones it is the one
    in force, else the next. ``starts_at`` selects the plan that starts in that minute instead.

    Raises ``NotFoundError`` when there is none, ``UsageError`` when the end is over already.
    """
    _check_target(scope, value)
    aware("until", until)
    aware("from", starts_at)
    ends = "coalesce(%(until_at)s::timestamptz, greatest(now(), h.starts_at) + %(until_by)s::interval, h.until)"
    parameters = {
        "scope": scope,
        "value": value,
        "starts_at": starts_at,
        "reason": None if reason is None else why(reason),
        "held_by": who(by),
        **moment_parameters("until", until, future=True),
    }
    with connection.transaction(), any_cursor(connection, class_row(Hold)) as cursor:
        changed = cursor.execute(
            f"""UPDATE {outbox.holds} h
                SET until = {ends}, reason = coalesce(%(reason)s, h.reason), held_by = %(held_by)s
                WHERE h.id = ({_persons(outbox)} FOR UPDATE)
                RETURNING {_HOLD}""",
            parameters,
        ).fetchone()
        if changed is None:
            raise _no_hold(connection, scope, value, outbox)
        _require_to_come(
            connection.execute(
                f"SELECT {_IS_OVER}, h.until > now() FROM {outbox.holds} h WHERE h.id = %s", [changed.id]
            ).fetchone()
        )
        _note(connection, outbox, "change", changed)
    return changed


def start(connection: Connection[Any], scope: str, value: str = "", outbox: Outbox = MAIL) -> datetime | None:
    """When the hold that ``change`` would change begins, if that is to come."""
    with any_cursor(connection, class_row(Hold)) as cursor:
        found = cursor.execute(
            f"SELECT {_HOLD} FROM {outbox.holds} h WHERE h.id = ({_persons(outbox)}) AND h.starts_at > now()",
            {"scope": scope, "value": value, "starts_at": None},
        ).fetchone()
    return found.starts_at if found else None


def _persons(outbox: Outbox) -> str:
    """SELECTs the id of a person's hold on a target: the one in force, else the next."""
    return f"""SELECT h.id FROM {outbox.holds} h
        WHERE h.scope = %(scope)s AND h.value = %(value)s AND h.kind IN ('pause', 'maintenance')
            AND h.held_by <> '{PLANNER}' AND NOT {_IS_OVER} AND {_STARTS_IN_MINUTE}
        ORDER BY h.starts_at NULLS FIRST, h.id LIMIT 1"""


def resume(
    connection: Connection[Any],
    scope: str,
    value: str = "",
    *,
    by: str | None = None,
    reason: str | None = None,
    outbox: Outbox = MAIL,
) -> int:
    """``lift`` a hold; returns how many messages were freed."""
    return lift(connection, scope, value, by=by, reason=reason, outbox=outbox).freed


@dataclass(frozen=True, slots=True)
class Lifted:
    """What came of lifting a hold."""

    freed: int
    """Messages that it had parked."""
    cancelled: Sequence[datetime] = ()
    """When each planned maintenance would have begun."""
    still_held: bool = False
    """Whether another hold on the same target is in force."""


def lift(
    connection: Connection[Any],
    scope: str,
    value: str = "",
    *,
    by: str | None = None,
    reason: str | None = None,
    starts_at: datetime | None = None,
    kind: str | None = None,
    only: Hold | None = None,
    outbox: Outbox = MAIL,
) -> Lifted:
    """Lift a hold and free what it parked.

    Frees messages in batches, each a transaction of its own. When it is cut off, the hold is no longer in force, and
    calling it again goes on. Messages that another hold covers are parked again under that one when they are met.
    A provider that was held because it failed is tried by all mail at once then.

    What people have only planned is cancelled when nothing is in force. With ``starts_at`` it is only what is to begin
    in that minute, whatever is in force. ``kind`` leaves holds of other kinds in place. ``only`` selects one hold from
    ``list_holds``, provided that it has not started, ended or been replaced since.

    Raises ``NotFoundError`` when there is no such hold, ``OutboxMailError`` when rows stay locked by others for 10 s.
    """
    _check_target(scope, value)
    aware("from", starts_at)
    selected = f"h.kind = coalesce(%(kind)s, h.kind) AND {_IS_UNCHANGED if only else _STARTS_IN_MINUTE}"
    parameters = (asdict(only) if only else {"starts_at": starts_at, "kind": kind}) | {"scope": scope, "value": value}
    with connection.transaction():
        # A pause whose time is over may have messages parked yet. What is in force or planned is another hold.
        over = [] if starts_at else _end(connection, outbox, f"{selected} AND h.until <= now()", parameters)
        ended = [] if starts_at else _end(connection, outbox, f"{selected} AND {_HAS_BEGUN}", parameters)
        cancelled = []
        if not ended:
            ended = _end(connection, outbox, f"{selected} AND {_IS_CANCELLABLE}", parameters)
            cancelled = sorted(begins_at for _, begins_at in ended if begins_at)
        ended = over + ended
        if not ended:
            raise _no_hold(connection, scope, value, outbox)
        times = [at.astimezone(UTC).isoformat(timespec="seconds") for at in cancelled]
        entry = audit_log.note(
            connection,
            outbox,
            audit_log.RESUME,
            by=who(by),
            reason=why(reason),
            about=in_journal(outbox, scope, value) | ({"cancelled": times} if times else {}),
        )
    freed = 0
    for id_, _ in ended:
        freed += free(connection, id_, outbox)
        # A worker whose statement began before the UPDATE may have parked one more row: the hold goes when none is.
        connection.execute(
            f"""DELETE FROM {outbox.holds} h WHERE h.id = %(id)s AND h.until <= now() AND h.held_by <> '{PLANNER}'
                AND h.repeats IS NULL
                AND NOT EXISTS (SELECT FROM {outbox.table} m WHERE m.hold_id = %(id)s AND m.hold_id IS NOT NULL)""",
            {"id": id_},
        )
    if scope == Scope.PROVIDER:
        look_again(connection, outbox)
    if not cancelled:
        audit_log.settle(connection, entry, freed)
    held = {(hold.scope, hold.value) for hold in list_holds(connection, outbox) if hold.active}
    return Lifted(freed, cancelled, still_held=(scope, value) in held)


def _end(
    connection: Connection[Any], outbox: Outbox, which: str, parameters: dict[str, Any]
) -> list[tuple[int, datetime | None]]:
    return connection.execute(
        f"""UPDATE {outbox.holds} h SET until = least(h.until, now()),
                repeats = CASE WHEN h.starts_at > now() THEN NULL ELSE h.repeats END
            WHERE h.scope = %(scope)s AND h.value = %(value)s AND {_SHOWN} AND {which} RETURNING h.id, h.starts_at""",
        parameters,
    ).fetchall()


def free(connection: Connection[Any], hold_id: int, outbox: Outbox = MAIL) -> int:
    """Free all messages parked by a hold, in batches; returns how many."""
    freed = 0
    patience_ends_at = time.monotonic() + _LOCKED_ROWS_SECONDS
    while True:
        batch = connection.execute(
            f"""UPDATE {outbox.table} m SET hold_id = NULL
                FROM (SELECT id FROM {outbox.table} WHERE hold_id = %(id)s AND hold_id IS NOT NULL
                    LIMIT {FREE_BATCH} FOR UPDATE SKIP LOCKED) parked
                WHERE m.id = parked.id AND m.status = '{Status.PENDING}'""",
            {"id": hold_id},
        ).rowcount
        freed += batch
        if batch:
            patience_ends_at = time.monotonic() + _LOCKED_ROWS_SECONDS
            continue
        left = connection.execute(
            f"SELECT FROM {outbox.table} WHERE hold_id = %(id)s AND hold_id IS NOT NULL LIMIT 1", {"id": hold_id}
        ).fetchone()
        if left is None:
            return freed
        if time.monotonic() > patience_ends_at:
            raise OutboxMailError(
                f"hold: {freed} messages were freed, others are locked by a transaction that does not end. "
                "Run outbox-mail doctor to find it, then resume again"
            )
        time.sleep(0.05)


def seen(connection: Connection[Any], scope: str, outbox: Outbox = MAIL) -> list[str]:
    """The names that a hold of this scope could have matched among the newest 10,000 messages; at most 1,000 names."""
    columns = {
        outbox.kind: outbox.kind,
        Scope.ORDERING_KEY: "ordering_key",
        Scope.PROVIDER: outbox.route or "provider",
        ERROR_CODE: "error_code",
    }
    names = "tags" if scope == Scope.TAG else f"ARRAY[{columns[scope]}]" if scope in columns else None
    if names is None:
        return []
    # Ids are in the order of time.
    newest = f"WHERE status = '{Status.FAILED}' ORDER BY failed_at DESC" if scope == ERROR_CODE else "ORDER BY id DESC"
    rows = connection.execute(
        f"""SELECT DISTINCT name FROM (SELECT {names} AS names FROM {outbox.table} {newest} LIMIT {_RECENT}) m,
                unnest(m.names) name WHERE name IS NOT NULL LIMIT 1000"""
    )
    return [name for (name,) in rows]


def target(scope: str, value: str, outbox: Outbox = MAIL) -> str:
    """In words."""
    named = outbox.route if outbox.route and scope == Scope.PROVIDER else scope
    return "everything" if scope == Scope.ALL else f"{named} {value!r}"


def _note(connection: Connection[Any], outbox: Outbox, action: str, hold: Hold) -> None:
    times = {"starts_at": hold.starts_at, "until": hold.until}
    repeats = {"repeats": hold.repeats} if hold.repeats else {}
    audit_log.note(
        connection,
        outbox,
        action,
        by=hold.held_by,
        reason=hold.reason,
        about=in_journal(outbox, hold.scope, hold.value)
        | {name: at.astimezone(UTC).isoformat(timespec="seconds") for name, at in times.items() if at}
        | repeats,
    )


def in_journal(outbox: Outbox, scope: str, value: str) -> dict[str, str]:
    """The target, as the journal names it. An ordering key may name a person, and so may some tags."""
    named = outbox.route if outbox.route and scope == Scope.PROVIDER else scope
    if scope == Scope.TAG:
        value = label(value)
    return {"scope": str(named), "value": NOT_KEPT if scope == Scope.ORDERING_KEY else value}


def unnamed(hold: Hold, outbox: Outbox) -> Hold:
    """For those who may not see whom mail is for."""
    return replace(hold, value=in_journal(outbox, hold.scope, hold.value)["value"])


def _no_hold(connection: Connection[Any], scope: str, value: str, outbox: Outbox) -> NotFoundError:
    there = ", ".join(dict.fromkeys(_in_words(hold, outbox) for hold in list_holds(connection, outbox)))
    what = f"Held are: {there[:500]}" if there else f"Nothing is held. See {command(outbox, 'status')}"
    return NotFoundError(f"there is no hold on {target(scope, value, outbox)}. {what}")


def _in_words(hold: Hold, outbox: Outbox) -> str:
    begins = f" from {dated(hold.starts_at)}" if hold.starts_at and not hold.active else ""
    return target(hold.scope, hold.value, outbox) + begins


def _require_to_come(found: tuple[Any, ...] | None) -> None:
    """``found``: whether a hold is over before it holds anything, and whether its end is to come all the same."""
    if found == (True, True):
        raise UsageError("until", "it is not after from", "Write a later time, with its date if it is another day's")
    if found is not None and found[0]:
        raise UsageError("until", "it is over already", "Write 30m, 2h, or a time that is to come")


def _check_target(scope: str, value: str) -> None:
    if scope == Scope.ALL and value:
        raise UsageError(
            "value",
            "the scope all covers every message and takes no name",
            "Choose the scope that the name belongs to, such as template, or remove the name",
        )
    if scope != Scope.ALL:
        if not value:
            raise UsageError("value", "it is missing", f"Name the one that you mean behind {scope}, or write all")
        storable("value", value)
