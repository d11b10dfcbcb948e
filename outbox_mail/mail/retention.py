"""Delete old SENT and FAILED emails and their attachment files when their retention period ends."""

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.errors import TemplateError
from outbox_mail.mail.attachments.cleanup import (
    GRACE_SECONDS,
    RECORD_DATABASE_FILES,
    RECORD_STORE_FILES,
    RECORD_WITH_ROWS,
    remove_unreferenced_files,
)
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.snapshots import delete_unused_snapshots
from outbox_mail.outbox.retention import DAY_SECONDS, MAX_SECONDS, apply_retention, run_batches, sleep
from outbox_mail.outbox.signals import Retained, Signals
from outbox_mail.outbox.status import STATUS_TIMESTAMPS, Status

_log = logging.getLogger(__name__)

_PROGRESS: Final = "email_template_retention"
_ARCHIVE: Final = "archive"

# Scanned rows are never read again, so a batch costs the same for rare and frequent templates. The DELETE tests the
# timestamp, which is NULL if the row was requeued concurrently. Testing the status instead could make the planner scan
# that status's entire partial index.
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
    for status, stamp in STATUS_TIMESTAMPS.items()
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
        RETURNING a.attachments),
    {RECORD_DATABASE_FILES.sql},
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


def collect_retention_days(templates: Templates) -> dict[str, float]:
    """Return a dict of template name to retention period in days, for the templates that set ``keep_days``.

    Templates with an unreadable manifest are omitted, so their messages are kept. Raises ``TemplateError`` if a
    template source is unreadable.
    """
    found = {}
    for name in templates.list_names():
        try:
            days = templates.get_manifest(name).keep_days
        except TemplateError as error:
            _log.warning("template_manifest_broken", extra={"template": name, "code": error.code})
            continue
        if days is not None:
            found[name] = days
    return found


def apply_template_retention(
    connection: Connection[Any],
    keep_days: Mapping[str, float],
    signals: Signals,
    *,
    ages: Mapping[Status, float],
    batch_size: int,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Delete SENT and FAILED emails whose template's retention period has ended, and return how many were deleted.

    ``keep_days`` gives the retention period for each template, and ``ages`` gives the global retention period for
    each status, both in days. A template's period applies only if it is shorter than the global period.

    Each run resumes where the previous run stopped. The archive is scanned only once a day.
    """
    if not keep_days:
        return 0
    deadline = time.monotonic() + max_seconds
    total = 0

    def delete_in_batches(sql: str, parameters: Mapping[str, Any], after: str) -> int:
        rows = run_batches(
            connection,
            sql,
            parameters,
            after=after,
            batch_size=batch_size,
            max_seconds=deadline - time.monotonic(),
            wait=wait,
        )
        return sum(row[2] for row in rows)

    for status, age in ages.items():
        scanned_until = dict(
            connection.execute(f"SELECT template, passed_at::text FROM {_PROGRESS} WHERE place = %s", [status])
        )
        groups: dict[tuple[float, str], list[str]] = {}
        for template, days in sorted(keep_days.items()):
            if days < age:
                groups.setdefault((days, scanned_until.get(template, "-infinity")), []).append(template)
        for (days, after), templates in groups.items():
            parameters = {"templates": templates, "older_than_seconds": days * DAY_SECONDS}
            if removed := delete_in_batches(_REMOVE[status], parameters, after):
                signals.emit(Retained(status, removed, archived=False, channel=MAIL.name))
                total += removed
    if (begin := connection.execute(_ARCHIVE_PROGRESS).fetchone()) is not None:
        parameters = {"templates": [*keep_days], "seconds": [days * DAY_SECONDS for days in keep_days.values()]}
        total += delete_in_batches(_REMOVE_ARCHIVED, parameters, begin[0])
    return total


def apply_email_retention(
    connection: Connection[Any],
    stores: AttachmentStores,
    signals: Signals,
    *,
    sent_days: float,
    failed_days: float,
    batch_size: int,
    archive: bool,
    only_database: bool = False,
    grace_seconds: float = GRACE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Delete or archive old SENT and FAILED emails, and return the number of emails affected.

    Emails that the application cancelled are not failures, so they are kept no longer than SENT emails.

    Unused template snapshots are deleted too. Unused attachment files are queued for deletion, and are deleted by a
    later run once ``grace_seconds`` has passed. The ``max_seconds`` time limit applies separately to SENT emails,
    FAILED emails and attachment files. With ``only_database``, no file outside the database is deleted.
    """
    periods: list[tuple[Status, str | None, float]] = [
        (Status.SENT, None, sent_days),
        (Status.FAILED, None, failed_days),
    ]
    if sent_days < failed_days:
        periods.append((Status.FAILED, APPLICATION_CANCEL_CODE, sent_days))
    rows = sum(
        apply_retention(
            connection,
            MAIL,
            signals,
            status=status,
            error_code=error_code,
            older_than_days=days,
            batch_size=batch_size,
            archive=archive,
            max_seconds=max_seconds,
            wait=wait,
            on_delete=RECORD_STORE_FILES if archive else RECORD_WITH_ROWS,
        )
        for status, error_code, days in periods
    )
    delete_unused_snapshots(connection)
    remove_unreferenced_files(
        connection,
        stores,
        signals,
        grace_seconds=grace_seconds,
        max_seconds=max_seconds,
        only_database=only_database,
        wait=wait,
    )
    return rows
