"""Delete the attachment files that the outbox manages ("owned" files) once no message references them.

Removal has two steps. A file is first recorded in ``email_files_to_remove``, either by the statement that deletes its
row or by the orphan sweep. After a grace period, it is removed if it is still unreferenced. The record survives a crash
between the steps, so no file is leaked, and none is removed before the commit.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import AttachmentError, ErrorClass
from outbox_mail.mail.attachments.database_refs import DATABASE_REF_PREFIX, parse_database_ref
from outbox_mail.mail.attachments.database_store import DatabaseStore
from outbox_mail.mail.attachments.storage_ref import MAX_LENGTH, StorageRef
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.retention import DAY_SECONDS, OnDeleteCte, sleep
from outbox_mail.outbox.signals import FilesRemoved, Signals

GRACE_SECONDS: Final = 3600.0
"""The delay before an unreferenced file is removed. It gives a producer that reuses the file time to commit."""
MAX_SECONDS: Final = 100.0
SWEEP_MAX_SECONDS: Final = 300.0
SWEEP_MAX_FILES: Final = 1000
"""The maximum number of orphaned files that one run queues for deletion.

A higher count suggests that messages were lost, or that another database shares the attachment store.
"""
_BATCH: Final = 500
# Give up on an unavailable store after a few failures, instead of waiting for a timeout on every file.
_MAX_CONSECUTIVE_FAILURES: Final = 5
# PostgreSQL rejects longer index keys, and one rejected reference would block row deletion permanently.
_MAX_KEY_BYTES: Final = 2600

NOT_OWNED: Final = "attachment_not_owned"
_NOT_OWNED_RETRY_INTERVAL: Final = "23 hours"
"""How long to wait before retrying a file that the settings do not allow deleting.

The one-hour grace period is added to this interval, so the file is retried once a day.
"""
_DATABASE_STORE: Final = DATABASE_REF_PREFIX.rstrip("/")
_TABLE: Final = "email_files_to_remove"
# The first condition lets the planner use the partial index.
_IS_REFERENCED_SQL: Final = f"""EXISTS (SELECT FROM {MAIL.table} m WHERE m.attachments <> '[]'::jsonb
            AND m.attachments @> jsonb_build_array(jsonb_build_object('storage_ref', %s)))"""
_ADVICE: Final = "For details, run: outbox-mail doctor"
_log = logging.getLogger(__name__)

# Sorted, so that concurrent runs recording the same files cannot deadlock. Recording a file again restarts its grace
# period.
RECORD_WITH_ROWS: Final = OnDeleteCte(
    f"""
        recorded AS (
            INSERT INTO {_TABLE} (storage_ref)
            SELECT DISTINCT a.item ->> 'storage_ref'
            FROM removed r CROSS JOIN LATERAL jsonb_array_elements(r.attachments) a(item)
            WHERE a.item -> 'owned' = 'true'::jsonb AND jsonb_typeof(a.item -> 'storage_ref') = 'string'
                AND char_length(a.item ->> 'storage_ref') <= {MAX_LENGTH}
                AND octet_length(a.item ->> 'storage_ref') <= {_MAX_KEY_BYTES}
            ORDER BY 1
            ON CONFLICT (storage_ref) DO UPDATE SET recorded_at = now())""",
    reads=("attachments",),
)
"""SQL that queues the outbox-managed attachment files of deleted messages for deletion."""

_TAKE_SQL: Final = f"""
        UPDATE {_TABLE} SET recorded_at = now()
        WHERE storage_ref = ANY (ARRAY(
            SELECT f.storage_ref FROM {_TABLE} f
            WHERE f.recorded_at < %(before)s AND starts_with(f.storage_ref, %(prefix)s)
            ORDER BY f.recorded_at LIMIT {_BATCH} FOR UPDATE SKIP LOCKED))
        RETURNING storage_ref, error_code"""

RECORD_ORPHANS_SQL: Final = f"""
        INSERT INTO {_TABLE} (storage_ref)
        SELECT o.ref FROM unnest(%(refs)s::text[]) o(ref)
        WHERE octet_length(o.ref) <= {_MAX_KEY_BYTES} AND NOT {_IS_REFERENCED_SQL % "o.ref"}
            AND NOT EXISTS (SELECT FROM {_TABLE} t WHERE t.storage_ref = o.ref)
        ORDER BY 1 LIMIT %(limit)s
        ON CONFLICT (storage_ref) DO NOTHING"""


def remove_unreferenced_files(
    connection: Connection[Any],
    stores: AttachmentStores,
    signals: Signals,
    *,
    grace_seconds: float = GRACE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    only_database: bool = False,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Delete the attachment files that are queued for deletion, and return the number of files deleted.

    A file is deleted only if no message references it and it has been queued for at least ``grace_seconds``. Failed
    deletions are logged and retried on a later run. The results are reported with the ``FilesRemoved`` signal.
    With ``only_database``, files outside the database stay in the queue.

    The run stops after ``max_seconds``, or when the ``wait`` callback returns True. Concurrent runs are safe.
    """
    deadline = time.monotonic() + max_seconds
    (before,) = connection.execute("SELECT now() - make_interval(secs => %s)", [grace_seconds]).fetchone() or (None,)
    prefix = DATABASE_REF_PREFIX if only_database else ""
    removed = 0
    problems: Counter[str] = Counter()
    examples: dict[str, str] = {}
    consecutive_failures: Counter[str] = Counter()
    try:
        while batch := connection.execute(_TAKE_SQL, {"before": before, "prefix": prefix}).fetchall():
            for ref, previous_code in batch:
                if time.monotonic() >= deadline or wait(0):
                    return removed
                store = _find_store_url(stores, ref)
                if consecutive_failures[store] >= _MAX_CONSECUTIVE_FAILURES:
                    problems["store_left_for_later"] += 1
                    examples.setdefault("store_left_for_later", store)
                    continue
                if _is_file_referenced(connection, ref):
                    continue
                try:
                    removed += _remove_file(connection, stores, ref)
                    consecutive_failures[store] = 0
                except AttachmentError as error:
                    problems[error.code] += 1
                    examples.setdefault(error.code, store)
                    consecutive_failures[store] += error.error_class is ErrorClass.UNAVAILABLE
                    if _is_valid_ref(ref):
                        _record_deletion_error(connection, ref, previous_code, error.code)
                        continue
                connection.execute(f"DELETE FROM {_TABLE} WHERE storage_ref = %s", [ref])
        return removed
    finally:
        for code, count in problems.items():
            extra = {"error_code": code, "count": count, "store": examples[code], "advice": _ADVICE}
            _log.warning("files_not_removed", extra=extra)
        if removed or problems:
            signals.emit(FilesRemoved(removed, problems.total()))


def queue_orphaned_files_for_removal(
    connection: Connection[Any],
    stores: AttachmentStores,
    *,
    older_than_days: float,
    max_files: int = SWEEP_MAX_FILES,
    max_seconds: float = SWEEP_MAX_SECONDS,
    only_database: bool = False,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Queue old attachment files that no message references for deletion, and return how many were queued.

    Such files are left behind when an application stores an attachment and then rolls back its transaction. This
    function scans every attachment store, so run it only once a day. It does nothing if ``older_than_days`` is 0.
    With ``only_database``, it scans only the files in the database, which are orphaned if emails are deleted by hand.

    The scan stops when it reaches ``max_files`` or ``max_seconds``, or when the ``wait`` callback returns True.
    """
    recorded = 0
    if older_than_days <= 0:
        return recorded
    deadline = time.monotonic() + max_seconds
    age_seconds = older_than_days * DAY_SECONDS
    folders = () if only_database else stores.allowed_folders
    listings = {store: stores.list_managed_files(store, age_seconds) for store in folders}
    listings[_DATABASE_STORE] = DatabaseStore.from_connection(connection).list_old_files(age_seconds)
    for store, listing in listings.items():
        try:
            for refs in _iter_batches(listing):
                recorded += connection.execute(
                    RECORD_ORPHANS_SQL, {"refs": refs, "limit": max_files - recorded}
                ).rowcount
                if wait(0):
                    return recorded
                if recorded >= max_files or time.monotonic() >= deadline:
                    _log.warning("orphans_swept_in_part", extra={"store": store, "recorded": recorded})
                    return recorded
        except AttachmentError as error:
            _log.warning("orphan_sweep_failed", extra={"store": store, "error_code": error.code})
    return recorded


def _remove_file(connection: Connection[Any], stores: AttachmentStores, ref: str) -> bool:
    if file_id := parse_database_ref(ref):
        return DatabaseStore.from_connection(connection).remove(file_id)
    return stores.remove(ref)


def _is_file_referenced(connection: Connection[Any], ref: str) -> bool:
    row = connection.execute(f"SELECT {_IS_REFERENCED_SQL % '%(ref)s::text'}", {"ref": ref}).fetchone()
    return bool(row and row[0])


def _record_deletion_error(connection: Connection[Any], ref: str, previous_code: str | None, code: str) -> None:
    later = f", recorded_at = now() + interval '{_NOT_OWNED_RETRY_INTERVAL}'" if code == NOT_OWNED else ""
    if later or code != previous_code:
        connection.execute(f"UPDATE {_TABLE} SET error_code = %s{later} WHERE storage_ref = %s", [code, ref])


def _iter_batches(refs: Iterator[str]) -> Iterator[list[str]]:
    while batch := list(islice(refs, _BATCH)):
        yield batch


def _find_store_url(stores: AttachmentStores, ref: str) -> str:
    return next((store for store in (_DATABASE_STORE, *stores.allowed_folders) if ref.startswith(f"{store}/")), "")


def _is_valid_ref(ref: str) -> bool:
    """Return whether the storage reference is syntactically valid."""
    try:
        StorageRef.parse(ref)
    except ValueError:
        return False
    return True
