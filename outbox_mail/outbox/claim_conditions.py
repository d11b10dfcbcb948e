"""SQL conditions that determine whether a due message may be delivered, shared by the relay and workers."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import EXPIRE, Status
from outbox_mail.outbox.transition_sql import build_guard_sql

_MAX_ACCEPTED_ROWS: Final = 200

ON_HOLD_CONFLICT: Final = "ON CONFLICT (scope, value, kind) WHERE kind <> 'maintenance'"
"""The ON CONFLICT clause that prevents duplicate holds, such as two pauses on the same provider.

An event destination may have many maintenance windows. The unique index for email is not partial, because 0.1.0
workers use ON CONFLICT without a WHERE clause.
"""

IS_REPORTED: Final = "(h.early_probe_at IS NULL OR h.noted_id IS NOT NULL)"
"""The SQL condition that matches the holds, aliased as ``h``, that operators see.

It excludes a circuit breaker that only slows down a provider that has recently accepted a message.
"""

IS_SUSPECT: Final = """(m.reap_count > 1
    AND coalesce(m.error_code, 'lease_expired')
    IN ('lease_expired', 'limit_reached', 'provider_held', 'late', 'waiting_for_template'))"""
"""The SQL condition that matches messages that may have crashed a worker (suspected poison messages).

A message matches if its lease has expired twice and no delivery attempt has finished since. The codes other than
``lease_expired`` mean that the provider was never called, so they do not count as a finished attempt.
"""


def build_expired_rows_sql(outbox: Outbox, condition: str) -> str:
    """Return a SQL condition that locks and matches up to ``limit`` expired messages that meet ``condition``."""
    return f"""{build_guard_sql(EXPIRE)} AND m.id = ANY (ARRAY(
            SELECT m.id FROM {outbox.table} m
            WHERE {build_guard_sql(EXPIRE)}
              AND m.expires_at IS NOT NULL AND m.expires_at <= now() AND {condition}
            ORDER BY m.expires_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED))"""


def build_relay_can_expire_sql(outbox: Outbox) -> str:
    """Return a SQL condition that matches the messages that the relay is allowed to mark as expired.

    Messages that may have reached some of their recipients are left to the workers, because the relay's database
    role can neither read the ``outcomes`` column nor remove secrets. So are those that the relay has given the code
    ``expired`` because their failure must emit an event, which its role cannot do either.
    """
    condition = "m.error_code IS DISTINCT FROM 'expired'"
    if outbox.has_multiple_recipients:
        condition += " AND m.provider IS NULL"
    return condition


def build_hold_is_active_sql(hold: str) -> str:
    """Return a SQL condition that is true while a hold, such as a pause, is in effect.

    ``hold`` is the SQL alias of the holds table.
    """
    return f"""({hold}.starts_at IS NULL OR {hold}.starts_at <= now())
        AND ({hold}.until IS NULL OR {hold}.until > now())"""


def build_active_hold_ids_sql(outbox: Outbox) -> str:
    """Return a SQL array of the ids of the pauses, maintenance windows and circuit breakers that are in effect."""
    return f"ARRAY(SELECT h.id FROM {outbox.holds} h WHERE h.kind <> 'pace' AND {build_hold_is_active_sql('h')})"


def build_is_unfinished_sql(outbox: Outbox, row: str) -> str:
    """Return a SQL condition that is true if a message is unfinished and so blocks others with its ordering key.

    ``row`` is the table alias of the message. The condition must stay identical to the WHERE clause of the partial
    index on the ordering key.
    """
    unfinished = f"{row}.status IN ('{Status.PENDING}', '{Status.SENDING}')"
    if outbox.blocks:
        return f"({unfinished} OR {row}.status = '{Status.FAILED}' AND {row}.blocks)"
    return unfinished


def build_hold_matches_sql(outbox: Outbox) -> str:
    """Return a SQL condition that is true if a hold, such as a pause, blocks a message.

    The query must alias the hold as ``h`` and the message as ``m``. If messages have no provider column, the
    ``only_provider`` parameter supplies the name. It must be NULL if several providers are configured.

    An open circuit breaker matches only if it stops the provider, and never matches the message that was chosen
    to test the provider.
    """
    provider = f"m.{outbox.route}" if outbox.route else "%(only_provider)s"
    parents = "".join(f" OR (m.{outbox.kind}, h.value) = {pair}" for pair in outbox.parent_kinds)
    return f"""{build_hold_is_active_sql("h")} AND h.kind <> 'pace' AND h.probe_id IS DISTINCT FROM m.id
        AND h.early_probe_at IS NULL AND CASE h.scope
        WHEN 'all' THEN true
        WHEN '{outbox.kind}' THEN h.value = m.{outbox.kind}{parents}
        WHEN 'tag' THEN h.value = ANY (m.tags)
        WHEN 'ordering_key' THEN h.value = m.ordering_key
        WHEN 'provider' THEN h.value = {provider}
        ELSE false END"""


def build_blocking_hold_sql(outbox: Outbox) -> str:
    """Return a subquery for the id of the first hold, such as a pause, that blocks the message aliased as ``m``."""
    return f"SELECT h.id FROM {outbox.holds} h WHERE {build_hold_matches_sql(outbox)} ORDER BY h.id LIMIT 1"


def build_seconds_until_maintenance_sql(outbox: Outbox) -> str:
    """Return a SQL expression for the number of seconds until a provider's next maintenance window.

    The provider is read from the message with the table alias ``m``. The expression is NULL if no window is
    scheduled, or if the channel can fail over to another provider.
    """
    if outbox.route is None:
        return "NULL::float8"
    return f"""(SELECT extract(epoch FROM min(h.starts_at) - now())::float8 FROM {outbox.holds} h
        WHERE h.scope = 'provider' AND h.value = m.{outbox.route} AND h.starts_at > now()
          AND (h.until IS NULL OR h.until > h.starts_at))"""


def build_predecessors_finished_sql(outbox: Outbox) -> str:
    """Return a SQL condition that is true if all messages that must precede the message ``m`` have finished.

    These are the earlier messages with the same ordering key, and those of an event's related entities.
    """
    return f"({build_is_first_of_key_sql(outbox)} AND NOT {build_waits_for_related_sql(outbox)})"


def build_is_first_of_key_sql(outbox: Outbox) -> str:
    """Return a SQL condition that is true if no unfinished message precedes the message ``m`` in its ordering key."""
    return f"""(m.ordering_key IS NULL OR NOT EXISTS (
        SELECT FROM {outbox.table} e
        WHERE e.ordering_key = m.ordering_key AND e.ordering_seq < m.ordering_seq
          AND e.ordering_key IS NOT NULL AND {build_is_unfinished_sql(outbox, "e")}))"""


def build_waits_for_related_sql(outbox: Outbox) -> str:
    """Return a SQL condition that is true if the message ``m`` must wait for the events of a related entity."""
    return outbox.related.is_waiting if outbox.related else "false"


def build_first_unfinished_sql(outbox: Outbox, ordering_key: str, columns: str = "e.id") -> str:
    """Return a query for the first unfinished message with the given ordering key. The table alias is ``e``."""
    return f"""SELECT {columns} FROM {outbox.table} e
        WHERE e.ordering_key = {ordering_key} AND e.ordering_key IS NOT NULL
          AND {build_is_unfinished_sql(outbox, "e")} ORDER BY e.ordering_seq LIMIT 1"""


def build_last_acceptance_time_sql(outbox: Outbox) -> str:
    """Return a query for the time at which a provider last accepted a message.

    The query takes a ``provider`` parameter. It reads only the most recently sent messages, so it may find nothing
    even though the provider has accepted older messages. It ignores partial deliveries, which become SENT when the
    other recipients are given up.
    """
    accepted = f"m.status = '{Status.SENT}'"
    if outbox.route:
        # Matches the predicate of the per-provider index.
        accepted = f"m.{outbox.route} = %(provider)s AND m.status <> '{Status.FAILED}' AND m.sent_at IS NOT NULL"
    return f"""SELECT s.sent_at FROM (
            SELECT m.sent_at, m.provider, m.error_code FROM {outbox.table} m
            WHERE {accepted} ORDER BY m.sent_at DESC LIMIT {_MAX_ACCEPTED_ROWS}) s
        WHERE s.provider = %(provider)s AND s.error_code IS DISTINCT FROM 'some_recipients_refused'
        ORDER BY s.sent_at DESC LIMIT 1"""


# Reading this mostly empty table during the claim saves a statement when choosing between providers.
def build_provider_holds_sql(outbox: Outbox) -> str:
    """Return a subquery for a JSON array of the active provider holds that may affect the message aliased as ``m``."""
    route_filter = f" AND h.value = m.{outbox.route}" if outbox.route else ""
    return f"""(SELECT jsonb_agg(jsonb_build_array(h.value, h.id, CASE WHEN h.probe_id = m.id THEN 'probe'
            WHEN h.probe_id IS NULL AND h.probe_at <= now() OR h.early_probe_at IS NOT NULL THEN 'due' ELSE 'held' END,
            extract(epoch FROM h.probe_at - now())))
          FROM {outbox.holds} h
          WHERE h.scope = 'provider' AND h.kind <> 'pace' AND {build_hold_is_active_sql("h")}{route_filter})"""


def build_match_ids_sql(outbox: Outbox, *, wait_for_lock: bool) -> str:
    """Return a SQL condition that matches the messages listed in the ``ids`` query parameter.

    Unless ``wait_for_lock`` is true, the condition locks the rows first and skips any that are already locked.
    """
    if wait_for_lock:
        return "m.id = ANY (%(ids)s::uuid[])"
    free = f"SELECT n.id FROM {outbox.table} n WHERE n.id = ANY (%(ids)s::uuid[]) FOR UPDATE SKIP LOCKED"
    return f"m.id = ANY (ARRAY({free}))"
