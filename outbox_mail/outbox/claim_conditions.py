"""What keeps a due row from going, as SQL: relay, claim and whoever frees parked rows must agree on it."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_ACCEPTED_TO_LOOK_AT: Final = 200

ONE_HOLD: Final = "ON CONFLICT (scope, value, kind) WHERE kind <> 'maintenance'"
"""A target has one hold of each kind; a destination of events, but no provider of mail, any number of planned ones. For
mail the index has no condition: workers of version 0.1.0 name none."""

IS_SUSPECT: Final = """(m.reap_count > 0
    AND coalesce(m.error_code, 'lease_expired') IN ('lease_expired', 'limit_reached', 'provider_held', 'late'))"""
"""The lease of row ``m`` expired and no attempt has finished since, so the message may be what killed its worker.

The last three codes are releases before the provider call, which prove nothing."""


def relay_may_expire_sql(outbox: Outbox) -> str:
    """Return the condition under which row ``m`` cannot have an accepted recipient.

    Workers expire the other rows, because the relay's role can neither read ``outcomes`` nor remove secrets.
    """
    return "m.provider IS NULL" if outbox.has_multiple_recipients else "true"


def in_force(hold: str) -> str:
    """The condition under which a hold keeps messages now."""
    return f"""({hold}.starts_at IS NULL OR {hold}.starts_at <= now())
        AND ({hold}.until IS NULL OR {hold}.until > now())"""


def unfinished(outbox: Outbox, row: str) -> str:
    """The condition under which a row keeps the later ones of its ordering key waiting.

    The index of an ordering key's rows has the same.
    """
    waits = f"{row}.status IN ('{Status.PENDING}', '{Status.SENDING}')"
    return f"({waits} OR {row}.status = '{Status.FAILED}' AND {row}.blocks)" if outbox.blocks else waits


def hold_matches(outbox: Outbox) -> str:
    """The condition under which hold ``h`` covers row ``m``.

    Needs the parameter ``only_provider``: the one that every message goes by, or NULL when there are several, whose
    holds then cover no row by themselves. Where rows name their provider themselves, the parameter says nothing. A hold
    does not cover its probe. An inferred circuit covers no row, because workers decide which messages test it.
    """
    provider = f"m.{outbox.route}" if outbox.route else "%(only_provider)s"
    return f"""{in_force("h")} AND h.kind <> 'pace' AND h.probe_id IS DISTINCT FROM m.id AND h.early_probe_at IS NULL
        AND CASE h.scope
        WHEN 'all' THEN true
        WHEN '{outbox.kind}' THEN h.value = m.{outbox.kind}
        WHEN 'tag' THEN h.value = ANY (m.tags)
        WHEN 'ordering_key' THEN h.value = m.ordering_key
        WHEN 'provider' THEN h.value = {provider}
        ELSE false END"""


def covering_hold(outbox: Outbox) -> str:
    """The query for the hold that covers row ``m``, by ``hold_matches``."""
    return f"SELECT h.id FROM {outbox.holds} h WHERE {hold_matches(outbox)} ORDER BY h.id LIMIT 1"


def seconds_until_held(outbox: Outbox) -> str:
    """In how many seconds a planned hold of row ``m``'s provider begins; NULL: none is, or others may step in."""
    if outbox.route is None:
        return "NULL::float8"
    return f"""(SELECT extract(epoch FROM min(h.starts_at) - now())::float8 FROM {outbox.holds} h
        WHERE h.scope = 'provider' AND h.value = m.{outbox.route} AND h.starts_at > now()
          AND (h.until IS NULL OR h.until > h.starts_at))"""


def is_head(outbox: Outbox) -> str:
    """The condition under which row ``m`` is in turn: unordered, or no earlier one of its key is unfinished."""
    return f"""(m.ordering_key IS NULL OR NOT EXISTS (
        SELECT FROM {outbox.table} e
        WHERE e.ordering_key = m.ordering_key AND e.ordering_seq < m.ordering_seq
          AND e.ordering_key IS NOT NULL AND {unfinished(outbox, "e")}))"""


def first_of_key(outbox: Outbox, ordering_key: str, columns: str = "e.id") -> str:
    """The query for the message ``e`` whose turn it is in an ordering key."""
    return f"""SELECT {columns} FROM {outbox.table} e
        WHERE e.ordering_key = {ordering_key} AND e.ordering_key IS NOT NULL
          AND {unfinished(outbox, "e")} ORDER BY e.ordering_seq LIMIT 1"""


def out_by_route(outbox: Outbox) -> str:
    """The query for how many rows of each provider are out and not in a countdown, where rows name theirs."""
    return f"""SELECT m.{outbox.route} AS route, count(*) AS rows FROM {outbox.table} m
        WHERE m.status = '{Status.PENDING}' AND m.published_at IS NOT NULL AND m.due_at <= now() GROUP BY 1"""


def last_accepted_sql(outbox: Outbox) -> str:
    """Return the query for the latest acceptance by ``%(provider)s``.

    It reads a bounded number of rows, so an empty result does not prove that the provider is idle.
    """
    accepted = f"m.status = '{Status.SENT}'"
    if outbox.route:
        # As the index of each one's rows has it.
        accepted = f"m.{outbox.route} = %(provider)s AND m.status <> '{Status.FAILED}' AND m.sent_at IS NOT NULL"
    return f"""SELECT s.sent_at FROM (
            SELECT m.sent_at, m.provider FROM {outbox.table} m
            WHERE {accepted} ORDER BY m.sent_at DESC LIMIT {_ACCEPTED_TO_LOOK_AT}) s
        WHERE s.provider = %(provider)s ORDER BY s.sent_at DESC LIMIT 1"""
