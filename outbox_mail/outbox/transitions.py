"""The SQL of every transition, derived from the table in ``status.py``; the only code that writes a status.

Each function is one statement on a psycopg connection in autocommit: a transition is a transaction of its own, except
in ``partial_delivery.py``. Time is the database's.
Each says what changed; that nothing did is a normal answer, never an error.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from outbox_mail.outbox import status
from outbox_mail.outbox.claim_conditions import (
    IS_SUSPECT,
    covering_hold,
    hold_matches,
    in_force,
    is_head,
    relay_may_expire_sql,
    seconds_until_held,
)
from outbox_mail.outbox.records import CLAIMED, Acceptance, Failure, Outbox, storable_text
from outbox_mail.outbox.signals import Accepted, Failed
from outbox_mail.outbox.status import STATUS_STAMPS, Status, Transition


def _guard(transition: Transition) -> str:
    """The WHERE that makes the move legal: the sources, and the claim's number where only its holder may make it."""
    sources = ", ".join(f"'{source}'" for source in sorted(transition.sources))
    condition = f"m.status IN ({sources})"
    return f"{condition} AND m.claims = %(claims)s" if transition.needs_claim else condition


def _set(transition: Transition, *, at: str = "now()") -> str:
    """The SET that every move shares: the status, its own time stamp, no other's, and the attempt it used up."""
    stamps = [f"{stamp} = {at if owner is transition.target else 'NULL'}" for owner, stamp in STATUS_STAMPS.items()]
    counted = ["attempt_count = m.attempt_count + 1"] if transition.counts_attempt else []
    freed = ["hold_id = NULL"] if transition.target is not Status.PENDING else []
    return ", ".join([f"status = '{transition.target}'", *stamps, *counted, *freed])


def _array(uuids: Iterable[UUID | str | None]) -> str:
    """An array as PostgreSQL writes it: psycopg takes ten times as long for a list of UUIDs."""
    return f"{{{','.join(['NULL' if each is None else str(each) for each in uuids])}}}"


# One look into a table that is mostly empty spares those a statement who choose between several providers.
def _provider_holds(outbox: Outbox) -> str:
    own = f" AND h.value = m.{outbox.route}" if outbox.route else ""
    return f"""(SELECT jsonb_agg(jsonb_build_array(h.value, h.id, CASE WHEN h.probe_id = m.id THEN 'probe'
            WHEN h.probe_id IS NULL AND h.probe_at <= now() OR h.early_probe_at IS NOT NULL THEN 'due' ELSE 'held' END,
            extract(epoch FROM h.probe_at - now())))
          FROM {outbox.holds} h
          WHERE h.scope = 'provider' AND h.kind <> 'pace' AND {in_force("h")}{own})"""


def _which(outbox: Outbox, *, waits: bool) -> str:
    """Those of ``ids``; unless this ``waits``, those of them that nobody has locked.

    The lock is taken, or not, before the row is looked at.
    """
    free = f"SELECT n.id FROM {outbox.table} n WHERE n.id = ANY (%(ids)s::uuid[]) FOR UPDATE SKIP LOCKED"
    return "m.id = ANY (%(ids)s::uuid[])" if waits else f"m.id = ANY (ARRAY({free}))"


def _claimable_sql(outbox: Outbox) -> str:
    return f"""m.hold_id IS NULL AND {_guard(status.CLAIM)} AND m.due_at <= now()
          AND (m.expires_at IS NULL OR m.expires_at > now())
          AND {is_head(outbox)}
          AND NOT EXISTS (SELECT FROM {outbox.holds} h WHERE {hold_matches(outbox)})"""


@cache
def _claim_sql(outbox: Outbox, *, waits: bool, isolated: bool = False) -> str:
    columns = [f'm."{column}"' for column in (*CLAIMED, outbox.kind, *outbox.claimed)]
    return f"""
        UPDATE {outbox.table} m
        SET {_set(status.CLAIM)}, claims = m.claims + 1, at_most_once = m.{outbox.kind} = ANY (%(at_most_once)s),
            staging = %(staging)s
        WHERE {_which(outbox, waits=waits)} AND {_claimable_sql(outbox)} {"" if isolated else f"AND NOT {IS_SUSPECT}"}
        RETURNING {", ".join([*columns, *outbox.beside])},
          extract(epoch FROM now() - greatest(m.due_at, m.created_at))::float8 AS waited_seconds,
          extract(epoch FROM now() - greatest(m.created_at, m.send_at))::float8 AS age_seconds,
          m.expires_at IS NOT NULL AS expires,
          CASE WHEN m.bound_until > now() THEN m.provider END AS bound_to,
          {seconds_until_held(outbox)} AS held_in_seconds,
          extract(epoch FROM m.locked_at)::float8 AS locked_at,
          (SELECT jsonb_object_agg(r.provider, r.failed_at) FROM outbox_provider_records r
            WHERE r.channel = '{outbox.name}' AND r.failed_at IS NOT NULL) AS provider_failures,
          {_provider_holds(outbox)} AS provider_holds"""


def claim_all(
    connection: Connection[Any],
    outbox: Outbox,
    ids: Sequence[UUID],
    *,
    provider: str | None,
    at_most_once: Sequence[str] = (),
    staging: str | None = None,
    waits: bool = False,
    isolated: bool = True,
) -> dict[UUID, dict[str, Any]]:
    """Take the rows that are PENDING, due, in turn, not expired and not held; returns them by id.

    Each row has the fields of ``ClaimedMessage``, and the seconds until its provider's next maintenance window.

    Raises its ``claims``, which the holder must show for every later move. Kinds listed in ``at_most_once`` are marked
    so on the row, for the reaper. ``provider`` is the one whose holds apply; None: no provider's, since there are
    several and the message's way is not known yet. ``staging`` stays on the row: the rules of a deployment that is not
    production. Leaves rows that somebody has locked (the relay marking them), unless this ``waits`` for them.
    Skips suspects unless the caller is ``isolated``: its process has no other delivery in flight.
    """
    parameters = {"ids": _array(ids), "only_provider": provider, "at_most_once": list(at_most_once), "staging": staging}
    with connection.cursor(row_factory=dict_row) as cursor:
        rows = cursor.execute(_claim_sql(outbox, waits=waits, isolated=isolated), parameters).fetchall()
    return {row["id"]: row for row in rows}


def claim(
    connection: Connection[Any],
    outbox: Outbox,
    id_: UUID,
    *,
    provider: str | None,
    at_most_once: Sequence[str] = (),
    staging: str | None = None,
) -> dict[str, Any] | None:
    """``claim_all`` for one, which waits for a lock; None when it is not there to be taken."""
    claimed = claim_all(
        connection, outbox, [id_], provider=provider, at_most_once=at_most_once, staging=staging, waits=True
    )
    return next(iter(claimed.values()), None)


@cache
def _withdraw_sql(outbox: Outbox) -> str:
    return f"""
        WITH looked AS (
            SELECT m.status, {IS_SUSPECT} AND {_claimable_sql(outbox)} AS suspect
            FROM {outbox.table} m WHERE m.id = %(id)s),
        unpublished AS (
            UPDATE {outbox.table} m
            SET published_at = NULL, hold_id = coalesce(m.hold_id, ({covering_hold(outbox)}))
            WHERE m.id = %(id)s AND m.status = '{Status.PENDING}' AND NOT (SELECT suspect FROM looked)
            RETURNING CASE
                WHEN m.expires_at <= now() THEN 'expired'
                WHEN m.hold_id IS NOT NULL THEN 'held'
                WHEN m.due_at > now() THEN 'not_due'
                WHEN m.ordering_key IS NOT NULL THEN 'out_of_turn'
                ELSE 'free' END AS reason)
        SELECT coalesce(
            (SELECT reason FROM unpublished),
            (SELECT 'suspect' FROM looked WHERE suspect),
            (SELECT CASE status WHEN '{Status.SENDING}' THEN 'taken' WHEN '{Status.PENDING}' THEN 'free'
                ELSE 'finished' END FROM looked),
            'gone')"""


def withdraw(connection: Connection[Any], outbox: Outbox, id_: UUID, *, provider: str | None) -> str:
    """After a claim that won nothing: say why, and give the hint back when the row still waits.

    ``finished``, ``taken`` and ``gone`` change nothing. ``not_due``, ``out_of_turn``, ``free``, ``held``, ``expired``
    make the row not published, so that the relay looks at it again in its time; ``held`` parks it under its hold, too.
    ``suspect`` changes nothing: the caller keeps the id and claims it in isolation.
    """
    row = connection.execute(_withdraw_sql(outbox), {"id": id_, "only_provider": provider}).fetchone()
    return cast("str", row[0]) if row else "gone"


@cache
def _accept_sql(outbox: Outbox, *, waits: bool, with_secrets: bool = False) -> str:
    made_of = f", {outbox.made_of} = a.made_of" if outbox.made_of else ""
    remains = f", {outbox.content} = coalesce(a.remains, m.{outbox.content})" if with_secrets else ""
    given, named = (", %(remains)s::jsonb[]", ", remains") if with_secrets else ("", "")
    return f"""
        UPDATE {outbox.table} m
        SET {_set(status.ACCEPT)}, provider = a.provider, provider_message_id = a.provider_message_id,
            error_code = a.error_code, error_message = a.error_message,
            outcomes = CASE WHEN a.outcomes IS NULL THEN m.outcomes
                ELSE coalesce(m.outcomes, '{{}}'::jsonb) || a.outcomes END{made_of}{remains}
        FROM unnest(%(ids)s::uuid[], %(providers)s::text[], %(provider_message_ids)s::text[], %(outcomes)s::jsonb[],
            %(error_codes)s::text[], %(error_messages)s::text[], %(made_of)s::uuid[]{given})
            AS a (id, provider, provider_message_id, outcomes, error_code, error_message, made_of{named})
        WHERE m.id = a.id AND {_which(outbox, waits=waits)} AND {_guard(status.ACCEPT)}
        RETURNING m.id"""


def accept_all(
    connection: Connection[Any], outbox: Outbox, acceptances: Sequence[Acceptance], *, waits: bool = False
) -> set[UUID]:
    """Record that providers accepted these, whoever holds the rows now; returns the ids that are SENT by it.

    One that is not among them was SENT already, is gone, or, unless this ``waits``, somebody has it locked. Secrets
    leave the rows with it; where there are none the statement is shorter.
    """
    ids, providers, provider_message_ids, outcomes, notes, made_of, remains = zip(*acceptances, strict=True)
    parameters = {
        "ids": _array(ids),
        "providers": list(providers),
        "provider_message_ids": [storable_text(each)[:255] if each else None for each in provider_message_ids],
        "outcomes": [Jsonb(each) if each else None for each in outcomes],
        "error_codes": [note and note[0] for note in notes],
        "error_messages": [note and storable_text(note[1]) for note in notes],
        "made_of": _array(made_of),
    }
    with_secrets = any(remains)
    if with_secrets:
        parameters["remains"] = [Jsonb(each) if each else None for each in remains]
    sql = _accept_sql(outbox, waits=waits, with_secrets=with_secrets)
    return {id_ for (id_,) in connection.execute(sql, parameters)}


def accept_partial(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> dict[UUID, Accepted]:
    """Record those of the FAILED ``ids`` that have an accepted recipient as SENT. Return their signals by id.

    ``sent_at`` and ``provider`` come from the last attempt that deferred recipients, if there is one: the current time
    would tell the circuit breaker that the provider is accepting messages now.
    """
    deferral = f"""FROM {outbox.attempts} a WHERE a.message_id = m.id AND a.error_code = 'recipients_deferred'
        ORDER BY a.id DESC LIMIT 1"""
    rows = connection.execute(
        f"""UPDATE {outbox.table} m
            SET {_set(status.ACCEPT, at=f"coalesce((SELECT a.failed_at {deferral}), now())")},
                provider = coalesce((SELECT a.provider {deferral}), m.provider), error_code = 'some_recipients_refused',
                error_message = concat_ws(': ', 'Gave up on the other recipients', m.error_code, m.error_message),
                outcomes = (SELECT jsonb_object_agg(o.key, CASE o.value ->> 'state' WHEN 'deferred'
                    THEN o.value || '{{"state": "refused"}}' ELSE o.value END) FROM jsonb_each(m.outcomes) o)
            WHERE m.id = ANY (%s::uuid[]) AND {_guard(status.ACCEPT)}
                AND m.outcomes @? 'strict $.* ? (@.state == "accepted")'
            RETURNING m.id, m.{outbox.kind}, coalesce(m.provider, ''), 0::float8, m.attempt_count,
                (SELECT count(*) FROM jsonb_each(m.outcomes) o WHERE o.value ->> 'state' = 'refused'), m.error_code""",
        [_array(ids)],
    )
    return {row[0]: Accepted(*row) for row in rows}


def _recorded(outbox: Outbox, update: str) -> str:
    """``update`` with its failed attempt written down, in one statement."""
    return f"""
        WITH changed AS ({update} RETURNING m.id, m.claims)
        INSERT INTO {outbox.attempts} (message_id, claim, error_class, error_code, error_message, provider)
        SELECT id, claims, %(error_class)s, %(error_code)s, %(error_message)s, %(provider)s FROM changed"""


_FAILURE_COLUMNS: Final = """error_code = %(error_code)s, error_message = %(error_message)s,
            provider = coalesce(%(provider)s, m.provider),
            outcomes = CASE WHEN %(outcomes)s::jsonb IS NULL THEN m.outcomes
                ELSE coalesce(m.outcomes, '{}'::jsonb) || %(outcomes)s::jsonb END"""


@cache
def _retry_sql(outbox: Outbox) -> str:
    return _recorded(
        outbox,
        f"""UPDATE {outbox.table} m
        SET {_set(status.RETRY)}, {_FAILURE_COLUMNS},
            due_at = now() + make_interval(secs => %(delay_seconds)s),
            published_at = CASE WHEN %(countdown)s THEN now() END,
            bound_until = coalesce(now() + make_interval(secs => %(bound_seconds)s), m.bound_until)
        WHERE m.id = %(id)s AND {_guard(status.RETRY)}""",
    )


def retry(
    connection: Connection[Any],
    outbox: Outbox,
    id_: UUID,
    claims: int,
    failure: Failure,
    *,
    delay_seconds: float,
    countdown: bool,
) -> bool:
    """Back to PENDING, due in ``delay_seconds``, one attempt used up. False: the claim is no longer the caller's.

    ``countdown``: the caller sends the id with a countdown, so the relay need not. If it then can't, it calls
    ``due.unpublish``; a countdown that is lost without a word is found by the relay's republishing.
    """
    parameters = {"id": id_, "claims": claims, "delay_seconds": delay_seconds, "countdown": countdown}
    return connection.execute(_retry_sql(outbox), failure.parameters() | parameters).rowcount == 1


@cache
def _fail_sql(outbox: Outbox) -> str:
    return _recorded(
        outbox,
        f"""UPDATE {outbox.table} m SET {_set(status.FAIL)}, {_FAILURE_COLUMNS}
        WHERE m.id = %(id)s AND {_guard(status.FAIL)}""",
    )


def fail(connection: Connection[Any], outbox: Outbox, id_: UUID, claims: int, failure: Failure) -> bool:
    """Give up for good: FAILED with its reason. False: the claim is no longer the caller's."""
    return connection.execute(_fail_sql(outbox), failure.parameters() | {"id": id_, "claims": claims}).rowcount == 1


@cache
def _release_sql(outbox: Outbox) -> str:
    return f"""
        UPDATE {outbox.table} m
        SET {_set(status.RELEASE)}, {_FAILURE_COLUMNS}, published_at = NULL, hold_id = %(hold_id)s,
            due_at = greatest(m.due_at, now() + make_interval(secs => %(delay_seconds)s))
        WHERE m.id = %(id)s AND {_guard(status.RELEASE)}"""


def release(
    connection: Connection[Any],
    outbox: Outbox,
    id_: UUID,
    claims: int,
    failure: Failure,
    *,
    delay_seconds: float | None,
    hold_id: int | None = None,
) -> bool:
    """Give a claimed row back without using up an attempt. False: the claim is no longer the caller's.

    ``hold_id`` parks it under that hold; if that is over meanwhile, the relay frees it. ``delay_seconds`` None leaves
    it its place in time.
    """
    parameters = {"id": id_, "claims": claims, "delay_seconds": delay_seconds, "hold_id": hold_id}
    return connection.execute(_release_sql(outbox), failure.parameters() | parameters).rowcount == 1


@cache
def _reap_sql(outbox: Outbox) -> str:
    # Only a suspect ran alone. Any other message may have died with a neighbour.
    is_poison = f"({IS_SUSPECT} AND m.reap_count + 1 >= %(max_reaps)s)"
    return f"""
        WITH stuck AS (
            SELECT m.id, m.at_most_once,
                m.at_most_once OR {is_poison} AS hopeless,
                CASE WHEN m.at_most_once THEN 'outcome_unknown'
                    WHEN {is_poison} THEN 'poison' ELSE 'lease_expired' END AS code
            FROM {outbox.table} m
            WHERE {_guard(status.REAP)} AND m.locked_at < now() - make_interval(secs => %(lease_seconds)s)
            ORDER BY m.locked_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED),
        released AS (
            UPDATE {outbox.table} m
            SET {_set(status.REAP)}, reap_count = m.reap_count + 1, published_at = NULL,
                error_code = stuck.code, error_message = %(message)s
            FROM stuck WHERE m.id = stuck.id AND NOT stuck.hopeless AND {_guard(status.REAP)}
            RETURNING m.id, m.claims, stuck.code),
        given_up AS (
            UPDATE {outbox.table} m
            SET {_set(status.GIVE_UP)}, reap_count = m.reap_count + 1,
                error_code = stuck.code, error_message = %(message)s
            FROM stuck WHERE m.id = stuck.id AND stuck.hopeless AND {_guard(status.GIVE_UP)}
            RETURNING m.id, m.claims, stuck.code, m.{outbox.kind} AS kind, m.attempt_count),
        recorded AS (
            INSERT INTO {outbox.attempts} (message_id, claim, error_class, error_code, error_message)
            SELECT id, claims, 'unknown', code, %(message)s FROM released
            UNION ALL SELECT id, claims, 'unknown', code, %(message)s FROM given_up)
        SELECT NULL AS id, NULL AS kind, NULL AS code, NULL AS attempt_count FROM released
        UNION ALL SELECT id, kind, code, attempt_count FROM given_up"""


def reap(
    connection: Connection[Any], outbox: Outbox, *, lease_seconds: float, max_reaps: int, limit: int
) -> tuple[int, list[Failed]]:
    """Free up to ``limit`` rows whose lease ran out, the oldest first; rows locked by another reaper are left to it.

    At-most-once rows end FAILED ``outcome_unknown``; suspects whose lease ran out ``max_reaps`` times end FAILED
    ``poison``; the rest go back to PENDING. No attempt is counted: nobody knows whether there was one.

    Returns how many went back, and what is to be told of those that ended.
    """
    rows = connection.execute(
        _reap_sql(outbox),
        {
            "lease_seconds": lease_seconds,
            "max_reaps": max_reaps,
            "limit": limit,
            "message": f"no word from the worker within the lease of {lease_seconds:g} s",
        },
    ).fetchall()
    given_up = [Failed(*row) for row in rows if row[0] is not None]
    return len(rows) - len(given_up), given_up


@cache
def _expire_sql(outbox: Outbox, condition: str) -> str:
    return f"""
        UPDATE {outbox.table} m
        SET {_set(status.EXPIRE)}, error_code = 'expired', error_message = 'not sent before expires_at'
        FROM (SELECT m.id FROM {outbox.table} m
            WHERE {_guard(status.EXPIRE)} AND m.expires_at IS NOT NULL AND m.expires_at <= now() AND {condition}
            LIMIT %(limit)s FOR UPDATE SKIP LOCKED) late
        WHERE m.id = late.id AND {_guard(status.EXPIRE)}
        RETURNING m.id, m.{outbox.kind}, m.error_code, m.attempt_count"""


def expire(
    connection: Connection[Any], outbox: Outbox, *, limit: int = 500, id_: UUID | None = None, as_relay: bool = False
) -> list[Failed]:
    """End rows that are worthless by now, one or up to ``limit``: FAILED ``expired``.

    Returns what is to be told of each. Rows locked by somebody are left for the next call. ``as_relay`` skips rows
    that may be partly delivered; other callers use ``partial_delivery.expire_and_settle``.
    """
    condition = "true" if id_ is None else "m.id = %(id)s"
    if as_relay:
        condition += f" AND {relay_may_expire_sql(outbox)}"
    return [Failed(*row) for row in connection.execute(_expire_sql(outbox, condition), {"limit": limit, "id": id_})]


def cancel(connection: Connection[Any], outbox: Outbox, id_: UUID, *, reason: str) -> bool:
    """End a PENDING row on a person's word: FAILED ``cancelled``. False: it is not PENDING.

    The later ones of its ordering key go on, whatever its channel says of rows that fail.
    """
    let_others_pass = ", blocks = false" if outbox.blocks else ""
    cancelled = connection.execute(
        f"""UPDATE {outbox.table} m
            SET {_set(status.CANCEL)}, error_code = 'cancelled', error_message = %(reason)s{let_others_pass}
            WHERE m.id = %(id)s AND {_guard(status.CANCEL)}""",
        {"id": id_, "reason": storable_text(reason)},
    )
    return cancelled.rowcount == 1


# Infinity is no date to most who read the row.
_NEVER: Final = "9999-12-31T00:00:00Z"
_AFRESH: Final = f"""{_set(status.REQUEUE)}, attempt_count = 0, reap_count = 0, failure_history = NULL,
            published_at = NULL,
            due_at = greatest(now(), m.send_at),
            outcomes = (SELECT jsonb_object_agg(o.key, o.value) FROM jsonb_each(m.outcomes) o
                WHERE o.value ->> 'state' = 'accepted')"""


def requeue(connection: Connection[Any], outbox: Outbox, id_: UUID, *, reason: str) -> bool:
    """Give a FAILED row a fresh set of attempts, due now or at a later ``send_at``. False: it is not FAILED.

    Addresses that were accepted stay settled; those that were refused are tried again. It never expires, neither by
    itself nor by its template, unless its own expiry lies ahead: somebody wants it sent. A row with an ordering key
    goes when its turn by number comes, ahead of its later ones.
    """
    requeued = connection.execute(
        f"""UPDATE {outbox.table} m
            SET {_AFRESH}, error_message = %(reason)s,
                expires_at = CASE WHEN m.expires_at > now() THEN m.expires_at ELSE '{_NEVER}' END
            WHERE m.id = %(id)s AND {_guard(status.REQUEUE)}""",
        {"id": id_, "reason": storable_text(reason)},
    )
    return requeued.rowcount == 1


def refund_attempts(connection: Connection[Any], outbox: Outbox, provider: str, ids: Sequence[UUID]) -> int:
    """Undo the last failed attempt at ``provider`` of rows that are marked for a refund, and make them due.

    A row that was cancelled, discarded, expired or claimed since that attempt is left alone.
    """
    return connection.execute(
        f"""UPDATE {outbox.table} m
            SET {_set(status.REQUEUE)}, attempt_count = m.attempt_count - 1, refund_claim = NULL, published_at = NULL,
                due_at = now(), outcomes = (SELECT jsonb_object_agg(o.key, o.value) FROM jsonb_each(m.outcomes) o
                    WHERE o.value ->> 'state' = 'accepted' OR m.status = '{Status.PENDING}')
            WHERE m.id = ANY (%(ids)s::uuid[]) AND m.refund_claim = m.claims AND m.attempt_count > 0
              AND ({_guard(status.REQUEUE)} OR m.status = '{Status.PENDING}')
              AND (SELECT a.claim = m.claims AND a.error_code = m.error_code AND a.provider = %(provider)s
                FROM {outbox.attempts} a WHERE a.message_id = m.id ORDER BY a.id DESC LIMIT 1)""",
        {"ids": _array(ids), "provider": provider},
    ).rowcount
