"""Retention of finished emails and their attachment files, by age and by each template's ``keep_days``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import TemplateError
from outbox_mail.mail.attachments.cleanup import GRACE_SECONDS, RECORD_WITH_ROWS, remove_files
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.snapshots import forget_unused
from outbox_mail.outbox.retention import DAY_SECONDS, MAX_SECONDS, PAUSE_SECONDS, each_batch, retain, sleep
from outbox_mail.outbox.signals import Retained, Signals
from outbox_mail.outbox.status import STATUS_STAMPS, Status

_log = logging.getLogger(__name__)

_PROGRESS: Final = "email_template_retention"
_ARCHIVE: Final = "archive"

# What was looked through is not read again, so a batch is as cheap for a rare template as for a frequent one. The time
# in the DELETE is empty if somebody requeued the row meanwhile. With the status in its place, the planner might read
# the whole partial index of that status.
_REMOVE: Final[Mapping[Status, str]] = {
    status: f"""
        WITH seen AS MATERIALIZED (
            SELECT m.id, m.template, m.{stamp} AS ended_at FROM {MAIL.table} m
            WHERE m.status = '{status}' AND m.{stamp} > %(after)s::timestamptz
                AND m.{stamp} < now() - make_interval(secs => %(older_than_seconds)s)
            ORDER BY m.{stamp} FETCH FIRST (%(limit)s) ROWS WITH TIES),
        removed AS (
            DELETE FROM {MAIL.table} m
            WHERE m.id = ANY (ARRAY(SELECT s.id FROM seen s WHERE s.template = ANY (%(templates)s)))
                AND m.{stamp} IS NOT NULL
            RETURNING m.attachments),
        {RECORD_WITH_ROWS.sql},
        last AS (SELECT max(s.ended_at) AS ended_at FROM seen s),
        passed AS (
            INSERT INTO {_PROGRESS} (template, place, passed_at)
            SELECT t.name, '{status}', l.ended_at FROM unnest(%(templates)s::text[]) t (name), last l
            WHERE l.ended_at IS NOT NULL
            ON CONFLICT (template, place) DO UPDATE SET passed_at = excluded.passed_at)
        SELECT (SELECT count(*) FROM seen), l.ended_at::text, (SELECT count(*) FROM removed) FROM last l"""
    for status, stamp in STATUS_STAMPS.items()
    if status in {Status.SENT, Status.FAILED}
}

_REMOVE_ARCHIVED: Final = f"""
    WITH seen AS MATERIALIZED (
        SELECT a.id, a.template, coalesce(a.sent_at, a.failed_at, a.archived_at) AS ended_at FROM {MAIL.archive} a
        WHERE a.id > %(after)s::uuid ORDER BY a.id LIMIT %(limit)s),
    removed AS (
        DELETE FROM {MAIL.archive} a WHERE a.id = ANY (ARRAY(
            SELECT s.id FROM seen s JOIN unnest(%(templates)s::text[], %(seconds)s::float8[]) t (name, seconds)
                ON t.name = s.template
            WHERE s.ended_at < now() - make_interval(secs => t.seconds)))
        RETURNING a.id),
    last AS (SELECT count(*) AS seen, (array_agg(s.id ORDER BY s.id DESC))[1] AS id FROM seen s),
    passed AS (
        INSERT INTO {_PROGRESS} (template, place, passed_at, passed_id)
        SELECT '', '{_ARCHIVE}', now(), CASE WHEN l.seen = %(limit)s THEN l.id END FROM last l
        ON CONFLICT (template, place) DO UPDATE SET (passed_at, passed_id) = ROW (now(), excluded.passed_id))
    SELECT l.seen, l.id::text, (SELECT count(*) FROM removed) FROM last l"""

_ARCHIVE_PROGRESS: Final = f"""
    SELECT coalesce(passed_id, '00000000-0000-0000-0000-000000000000')::text FROM (VALUES (1)) one
        LEFT JOIN {_PROGRESS} ON place = '{_ARCHIVE}'
    WHERE passed_id IS NOT NULL OR passed_at IS NULL OR passed_at < now() - interval '1 day'"""


def keep_days_of(templates: Templates) -> dict[str, float]:
    """The templates that say so, and what they say.

    A template whose manifest can't be read is left out, so that its messages stay. Raises ``TemplateError`` when a
    place of templates can't be read.
    """
    found = {}
    for name in templates.names():
        try:
            days = templates.manifest(name).keep_days
        except TemplateError as error:
            _log.warning("template_manifest_broken", extra={"template": name, "code": error.code})
            continue
        if days is not None:
            found[name] = days
    return found


def retain_by_template(
    connection: Connection[Any],
    keep_days: Mapping[str, float],
    signals: Signals,
    *,
    ages: Mapping[Status, float],
    batch_size: int,
    pause_seconds: float = PAUSE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Delete finished messages of these templates that are older than their days; returns how many.

    Those that ``ages`` let go earlier are left to ``retain``, which may archive them. The archive is looked through
    once a day, since nothing there is in the order of time. Without ``keep_days`` nothing is read at all.

    A batch looks at ``batch_size`` messages of all templates, and the next run goes on where the last one ended.
    """
    if not keep_days:
        return 0
    give_up_at = time.monotonic() + max_seconds
    total = 0

    def run(sql: str, given: Mapping[str, Any], after: str) -> int:
        rows = each_batch(
            connection,
            sql,
            given,
            after=after,
            batch_size=batch_size,
            pause_seconds=pause_seconds,
            max_seconds=give_up_at - time.monotonic(),
            wait=wait,
        )
        return sum(row[2] for row in rows)

    for status, age in ages.items():
        passed = dict(
            connection.execute(f"SELECT template, passed_at::text FROM {_PROGRESS} WHERE place = %s", [status])
        )
        together: dict[tuple[float, str], list[str]] = {}
        for template, days in sorted(keep_days.items()):
            if days < age:
                together.setdefault((days, passed.get(template, "-infinity")), []).append(template)
        for (days, after), templates in together.items():
            given = {"templates": templates, "older_than_seconds": days * DAY_SECONDS}
            if removed := run(_REMOVE[status], given, after):
                signals.emit(Retained(status, removed, archived=False, channel=MAIL.name))
                total += removed
    if (begin := connection.execute(_ARCHIVE_PROGRESS).fetchone()) is not None:
        given = {"templates": [*keep_days], "seconds": [days * DAY_SECONDS for days in keep_days.values()]}
        total += run(_REMOVE_ARCHIVED, given, begin[0])
    return total


def retain_mail(
    connection: Connection[Any],
    stores: Stores,
    signals: Signals,
    *,
    sent_days: float,
    failed_days: float,
    batch_size: int,
    archive: bool,
    grace_seconds: float = GRACE_SECONDS,
    pause_seconds: float = PAUSE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Remove SENT rows, then FAILED rows, then what no row names any more; returns how many rows.

    That is versions of templates, and owned files.

    Each of the three may take ``max_seconds``. Owned files are recorded by the statement that removes their row, also
    when the row is archived, and removed by a run that comes ``grace_seconds`` later. What is guaranteed is said by
    ``retain`` and ``remove_files``, which also say what is emitted; the database's errors pass through.
    """
    ages = {Status.SENT: sent_days, Status.FAILED: failed_days}
    rows = sum(
        retain(
            connection,
            MAIL,
            signals,
            status=status,
            older_than_days=days,
            batch_size=batch_size,
            archive=archive,
            pause_seconds=pause_seconds,
            max_seconds=max_seconds,
            wait=wait,
            along=RECORD_WITH_ROWS,
        )
        for status, days in ages.items()
    )
    forget_unused(connection)
    remove_files(connection, stores, signals, grace_seconds=grace_seconds, max_seconds=max_seconds, wait=wait)
    return rows
