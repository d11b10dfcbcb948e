"""SQL conditions that say which holds are in effect, and which messages they stop."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.holds.kinds import STOPS_MESSAGES, HoldKind
from outbox_mail.outbox.records import Outbox

ON_HOLD_CONFLICT: Final = f"ON CONFLICT (scope, value, kind) WHERE kind <> '{HoldKind.MAINTENANCE}'"
"""The ON CONFLICT clause that prevents duplicate holds, such as two pauses on the same provider.

An event destination may have many maintenance windows. The unique index for email is not partial, because 0.1.0
workers use ON CONFLICT without a WHERE clause.
"""

IS_REPORTED: Final = "(h.early_probe_at IS NULL OR h.noted_id IS NOT NULL)"
"""The SQL condition that matches the holds, aliased as ``h``, that operators see.

It excludes a circuit breaker that only slows down a provider that has recently accepted a message.
"""


def build_hold_is_active_sql(hold: str) -> str:
    """Return a SQL condition that is true while a hold, such as a pause, is in effect.

    ``hold`` is the SQL alias of the holds table.
    """
    return f"""({hold}.starts_at IS NULL OR {hold}.starts_at <= now())
        AND ({hold}.until IS NULL OR {hold}.until > now())"""


def build_active_hold_ids_sql(outbox: Outbox) -> str:
    """Return a SQL array of the ids of the pauses, maintenance windows and circuit breakers that are in effect."""
    return f"ARRAY(SELECT h.id FROM {outbox.holds} h WHERE {STOPS_MESSAGES} AND {build_hold_is_active_sql('h')})"


def build_hold_matches_sql(outbox: Outbox) -> str:
    """Return a SQL condition that is true if a hold, such as a pause, blocks a message.

    The query must alias the hold as ``h`` and the message as ``m``. If messages have no provider column, the
    ``only_provider`` parameter supplies the name. It must be NULL if several providers are configured.

    An open circuit breaker matches only if it stops the provider, and never matches the message that was chosen
    to test the provider.
    """
    provider = f"m.{outbox.route}" if outbox.route else "%(only_provider)s"
    parents = "".join(f" OR (m.{outbox.kind}, h.value) = {pair}" for pair in outbox.parent_kinds)
    return f"""{build_hold_is_active_sql("h")} AND {STOPS_MESSAGES} AND h.probe_id IS DISTINCT FROM m.id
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


# Reading this mostly empty table during the claim saves a statement when choosing between providers.
def build_provider_holds_sql(outbox: Outbox) -> str:
    """Return a subquery for a JSON array of the active provider holds that may affect the message aliased as ``m``."""
    route_filter = f" AND h.value = m.{outbox.route}" if outbox.route else ""
    return f"""(SELECT jsonb_agg(jsonb_build_array(h.value, h.id, CASE WHEN h.probe_id = m.id THEN 'probe'
            WHEN h.probe_id IS NULL AND h.probe_at <= now() OR h.early_probe_at IS NOT NULL THEN 'due' ELSE 'held' END,
            extract(epoch FROM h.probe_at - now())))
          FROM {outbox.holds} h
          WHERE h.scope = 'provider' AND {STOPS_MESSAGES} AND {build_hold_is_active_sql("h")}{route_filter})"""
