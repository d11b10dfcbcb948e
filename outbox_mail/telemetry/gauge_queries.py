"""One look at the table for its gauges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import OPERATOR_ACTION_CODES, PRODUCER_ERROR_PATTERN, RECENT_MINUTES
from outbox_mail.events.destination_status import DestinationState, list_destination_statuses, measure_unrouted_backlog
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.claim_conditions import hold_is_active_sql
from outbox_mail.outbox.db.timeouts import read_with_timeout
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import count_by_state, measure_queue_ages
from outbox_mail.outbox.status import Status

Reading = Mapping[str, Mapping[tuple[str, ...], float]]
"""Gauge → labels → value."""

KINDS = ("relay", "worker", "beat")
_MOST_FAILED: Final = 10_000
_MOST_SERIES: Final = 200
_CAUSE: Final = f"""CASE WHEN m.error_code ~ '^template_|^empty_content$' THEN 'template'
    WHEN m.error_code ~ '{PRODUCER_ERROR_PATTERN}' THEN 'producer'
    WHEN m.error_code = 'recipients_refused' THEN 'recipient' ELSE 'other' END"""
"""Who is to mend it: the template's author, the application that asked for the mail, or nobody here."""


def read(
    connection: Connection[Any], outbox: Outbox = MAIL, *, stale_seconds: float, timeout_seconds: float
) -> Reading:
    """Every gauge's values but ``outbox_mail_table_up``. Those that all channels have go by mail's names.

    Raises what the driver raises, or ``OutboxMailError``.
    """
    with read_with_timeout(connection, timeout_seconds, advice="Scrape less often, or see outbox-mail doctor"):
        counts = count_by_state(connection, outbox)
        measured = measure_queue_ages(connection, outbox)
        return {
            "outbox_mail_oldest_due_pending_age_seconds": {(): measured.oldest_due_pending_seconds or 0.0},
            "outbox_mail_oldest_sending_age_seconds": {(): measured.oldest_sending_seconds or 0.0},
            "outbox_mail_messages": {
                (status.value,): float(number.rows) for status, number in counts.by_status().items()
            },
            "outbox_mail_pending": {(state,): float(number.rows) for state, number in counts.pending().items()},
            "outbox_mail_hold_active": _holds(connection, outbox),
            "outbox_mail_provider_hold_active": _provider_holds(connection, outbox),
            # They serve all channels.
            "outbox_mail_processes": _processes(connection, stale_seconds) if outbox is MAIL else {},
            **(_destinations(connection) if outbox is EVENTS else {}),
            **(_of_mail(connection) if outbox is MAIL else {}),
        }


def _maintains(hold: str) -> str:
    """The condition under which a hold is maintenance, and in force: planned, or called so by its reason."""
    return f"""{hold_is_active_sql(hold)} AND ({hold}.kind = 'maintenance'
        OR {hold}.kind = 'pause' AND starts_with(lower({hold}.reason), 'maintenance'))"""


def _of_mail(connection: Connection[Any]) -> Reading:
    lately = f"now() - interval '{RECENT_MINUTES} min'"
    maintained = connection.execute(
        f"""SELECT DISTINCT h.scope, CASE h.scope WHEN 'template' THEN h.value ELSE '' END,
                CASE h.scope WHEN 'provider' THEN h.value ELSE '' END,
                CASE WHEN h.until IS NULL THEN 'false' ELSE 'true' END
            FROM {MAIL.holds} h WHERE {_maintains("h")} LIMIT {_MOST_SERIES}"""  # noqa: S608 - constants
    ).fetchall()
    failed = connection.execute(
        f"""SELECT f.template, f.cause, count(*) FROM (SELECT m.template, {_CAUSE} AS cause FROM {MAIL.table} m
                WHERE m.status = '{Status.FAILED}' AND m.failed_at > {lately} AND m.error_code <> ALL (%s)
                ORDER BY m.failed_at DESC LIMIT {_MOST_FAILED}) f
            GROUP BY 1, 2 ORDER BY 3 DESC LIMIT {_MOST_SERIES}""",  # noqa: S608 - constants
        [list(OPERATOR_ACTION_CODES)],
    ).fetchall()
    [(sent,)] = connection.execute(
        f"SELECT sum(m.sent) FROM outbox_minutes m WHERE m.channel = 'mail' AND m.at > {lately}"  # noqa: S608 - likewise
    ).fetchall()
    return {
        "outbox_mail_maintenance_active": dict.fromkeys(maintained, 1.0),
        "outbox_mail_failed_lately": {(template, cause): float(number) for template, cause, number in failed},
        "outbox_mail_sent_lately": {(): float(sent or 0)},
    }


def _destinations(connection: Connection[Any]) -> Reading:
    found = list_destination_statuses(connection)
    return {
        "outbox_events_destination_waiting": {(one.destination,): float(one.waiting) for one in found},
        "outbox_events_destination_oldest_waiting_age_seconds": {
            (one.destination,): one.oldest_waiting_age_seconds or 0.0 for one in found
        },
        "outbox_events_destination_blocked_entities": {
            (one.destination,): float(one.blocked_entities) for one in found
        },
        "outbox_events_destination_state": {
            (one.destination, state.value): float(one.state is state) for one in found for state in DestinationState
        },
        "outbox_events_destination_accepted_timestamp_seconds": {
            (one.destination,): one.accepted_at.timestamp() for one in found if one.accepted_at
        },
        "outbox_events_oldest_unrouted_age_seconds": {
            (): measure_unrouted_backlog(connection).oldest_age_seconds or 0.0
        },
    }


def _holds(connection: Connection[Any], outbox: Outbox) -> dict[tuple[str, ...], float]:
    # Zeros, too: an alert on a series that is not there never fires and never ends.
    scopes = ("all", outbox.kind, "provider", "tag", "ordering_key")
    found = {(scope, flag): 0.0 for scope in scopes for flag in ("true", "false")}
    rows = connection.execute(
        f"""SELECT scope, starts_with(lower(reason), 'maintenance'), count(*) FROM {outbox.holds} h
            WHERE kind = 'pause' AND {hold_is_active_sql("h")} GROUP BY 1, 2"""  # noqa: S608 - a constant
    ).fetchall()
    return found | {(scope, "true" if maintenance else "false"): float(number) for scope, maintenance, number in rows}


def _provider_holds(connection: Connection[Any], outbox: Outbox) -> dict[tuple[str, ...], float]:
    # A hold that was lifted stays as a row, and so as a zero. In its maintenance a provider may fail.
    rows = connection.execute(
        f"""SELECT h.value, h.error_class, h.until IS NULL AND NOT EXISTS (SELECT FROM {outbox.holds} p
                WHERE p.scope = 'provider' AND p.value = h.value AND {_maintains("p")})
            FROM {outbox.holds} h WHERE h.kind = 'breaker'"""  # noqa: S608 - a constant
    ).fetchall()
    return {(provider, error_class): float(held) for provider, error_class, held in rows}


def _processes(connection: Connection[Any], stale_seconds: float) -> dict[tuple[str, ...], float]:
    found = {(kind, state): 0.0 for kind in KINDS for state in ("alive", "stale")}
    rows = connection.execute(
        """SELECT kind, progress_at < now() - make_interval(secs => %s), count(*) FROM outbox_processes
            WHERE kind = ANY (%s) GROUP BY 1, 2""",
        [stale_seconds, list(KINDS)],
    ).fetchall()
    return found | {(kind, "stale" if stale else "alive"): float(number) for kind, stale, number in rows}
