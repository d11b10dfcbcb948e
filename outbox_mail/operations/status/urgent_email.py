"""Measure how long high-priority email waits. Each query reads a bounded number of rows."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import RECENT_MINUTES, Priority
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.audit_log import IS_PAUSE_END, REDACTED_VALUE
from outbox_mail.outbox.claim_conditions import build_blocking_hold_sql, build_predecessors_finished_sql
from outbox_mail.outbox.holds.parking import build_backlogs_sql
from outbox_mail.outbox.status import Status

_MAX_CANDIDATES: Final = 100
_MAX_SENT_ROWS: Final = 10_000
_REORDERING_SECONDS: Final = 5
"""How far apart two emails may have become due and still be sent in either order, since workers run in parallel."""

_IS_URGENT: Final = f"m.priority = {Priority.HIGH.value}"
_COLUMNS: Final = "m.due_at, m.published_at, m.expires_at, m.id, m.template, m.tags, m.ordering_key, m.ordering_seq"
_OLDEST_DUE: Final = f"{_IS_URGENT} AND m.due_at <= now() ORDER BY m.due_at LIMIT {_MAX_CANDIDATES}"
_NEWEST_SENT: Final = f"""SELECT m.priority, m.due_at, m.sent_at, m.claims, m.ordering_key, m.template, m.tags
    FROM {MAIL.table} m WHERE m.status = '{Status.SENT}' AND m.sent_at > now() - make_interval(secs => %(seconds)s)
    ORDER BY m.sent_at DESC LIMIT {_MAX_SENT_ROWS}"""
_HOLD_ENDS: Final = f"""hold_ends AS MATERIALIZED (
    SELECT j.about ->> 'scope' AS scope, j.about ->> 'value' AS value, max(j.noted_at) AS ended_at
    FROM (SELECT noted_at, action, about FROM outbox_journal WHERE channel = %(channel)s ORDER BY id DESC LIMIT 200) j
    WHERE {IS_PAUSE_END} GROUP BY 1, 2)"""
_PARENT_TEMPLATES: Final = "".join(f" OR (m.template, e.value) = {pair}" for pair in MAIL.parent_kinds)
# An email's provider is unknown until it is sent, and the audit log omits ordering keys and personal tags.
_LAST_HOLD_END: Final = f"""SELECT max(e.ended_at) FROM hold_ends e WHERE CASE e.scope
    WHEN 'template' THEN e.value = m.template{_PARENT_TEMPLATES}
    WHEN 'tag' THEN e.value = ANY (m.tags) OR (e.value = '{REDACTED_VALUE}' AND cardinality(m.tags) > 0)
    WHEN 'ordering_key' THEN m.ordering_key IS NOT NULL
    ELSE true END"""


@dataclass(frozen=True, slots=True)
class WaitingEmail:
    """A high-priority email that is ready to be sent."""

    due_at: datetime
    ordering_key: str | None
    waited_seconds: float
    """The time since the email became due, or since the last hold on it ended if that was later."""
    is_published: bool
    limited_by: str | None
    """The provider or recipient domain under whose limit the email is parked, if any."""


@dataclass(frozen=True, slots=True)
class SlowEmails:
    """The number of high-priority emails that took long to be sent, and the longest time."""

    emails: int
    longest_seconds: float


def find_oldest_urgent_email(connection: Connection[Any]) -> WaitingEmail | None:
    """Return the due high-priority email that has waited longest, unless a hold or its ordering key blocks it."""
    pending = f"SELECT {_COLUMNS}, NULL::text AS lane, NULL::timestamptz AS held_until FROM {MAIL.table} m"
    due_at = "greatest(m.due_at, 'epoch')"  # The column may hold -infinity, which Python cannot load.
    with connection.cursor(row_factory=class_row(WaitingEmail)) as cursor:
        return cursor.execute(
            f"""WITH {_HOLD_ENDS}
                SELECT {due_at} AS due_at, m.ordering_key, m.published_at IS NOT NULL AS is_published,
                    extract(epoch FROM now() - greatest({due_at}, m.held_until, ({_LAST_HOLD_END})))::float8
                        AS waited_seconds, m.lane AS limited_by
                FROM (
                    ({pending} WHERE m.status = '{Status.PENDING}' AND m.published_at IS NULL AND m.hold_id IS NULL
                        AND {_OLDEST_DUE})
                    UNION ALL
                    ({pending} WHERE m.status = '{Status.PENDING}' AND m.published_at IS NOT NULL AND {_OLDEST_DUE})
                    UNION ALL
                    SELECT parked.*, b.lane, CASE WHEN b.until <= now() THEN b.until END
                    FROM ({build_backlogs_sql(MAIL)}) b CROSS JOIN LATERAL (
                        SELECT {_COLUMNS} FROM {MAIL.table} m WHERE m.hold_id = b.id AND {_OLDEST_DUE}) parked
                ) m
                WHERE (m.expires_at IS NULL OR m.expires_at > now()) AND {build_predecessors_finished_sql(MAIL)}
                    AND NOT EXISTS ({build_blocking_hold_sql(MAIL)})
                ORDER BY waited_seconds DESC, m.due_at LIMIT 1""",
            {"channel": MAIL.name, "only_provider": None},
        ).fetchone()


def is_queue_moving(connection: Connection[Any], email: WaitingEmail, *, seconds: float) -> bool:
    """Return whether an email that was ahead of ``email`` has been claimed or sent in the last ``seconds``.

    Only older high-priority email and email with the same ordering key are rightly ahead of it.
    """
    is_ahead = f"""({_IS_URGENT} AND m.due_at - interval '{_REORDERING_SECONDS} s' <= %(due_at)s
        OR m.ordering_key = %(ordering_key)s)"""
    [(is_moving,)] = connection.execute(
        f"""SELECT EXISTS (SELECT FROM {MAIL.table} m WHERE m.status = '{Status.SENDING}'
                AND m.locked_at > now() - make_interval(secs => %(seconds)s) AND {is_ahead})
            OR EXISTS (SELECT FROM ({_NEWEST_SENT}) m WHERE {is_ahead})""",
        {"due_at": email.due_at, "ordering_key": email.ordering_key, "seconds": seconds},
    ).fetchall()
    return bool(is_moving)


def count_slow_urgent_emails(connection: Connection[Any], *, slow_seconds: float) -> SlowEmails:
    """Count the recent high-priority emails that were accepted more than ``slow_seconds`` after they became due.

    A SENT row does not record when its send started, so the time includes the provider's. Emails that may have waited
    for a hold, an ordering key or an expired lease are not counted.
    """
    [(emails, longest_seconds)] = connection.execute(
        f"""WITH {_HOLD_ENDS}
            SELECT count(*), coalesce(extract(epoch FROM max(m.sent_at - m.due_at)), 0)::float8 FROM ({_NEWEST_SENT}) m
            WHERE {_IS_URGENT} AND m.claims = 1 AND m.ordering_key IS NULL
                AND m.due_at > coalesce(({_LAST_HOLD_END}), '-infinity')
                AND m.due_at < m.sent_at - make_interval(secs => %(slow_seconds)s)""",
        {"channel": MAIL.name, "seconds": RECENT_MINUTES * 60, "slow_seconds": slow_seconds},
    ).fetchall()
    return SlowEmails(emails, longest_seconds)
