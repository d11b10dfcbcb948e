"""Delete the attachment files that the outbox manages ("owned" files) once no message references them.

Removal has two steps. A file is first recorded in ``email_files_to_remove``, either by the statement that deletes its
row or by the orphan sweep. After a grace period, it is removed if it is still unreferenced. The record survives a crash
between the steps, so no file is leaked, and none is removed before the commit.

An archived email keeps its files in the database, but not those in a store. The archive has no index on its
attachments, so a run reads it once for all of its files, and only if it has any.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import AttachmentError, ErrorClass
from outbox_mail.mail.attachments.database_refs import DATABASE_REF_PREFIX, parse_database_ref
from outbox_mail.mail.attachments.database_store import DatabaseStore
from outbox_mail.mail.attachments.storage_ref import MAX_LENGTH, StorageRef
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.db.connections import extend_timeout
from outbox_mail.outbox.db.timeouts import set_transaction_parameters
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


def _build_record_cte(condition: str) -> OnDeleteCte:
    # Sorted, so that concurrent runs recording the same files cannot deadlock. Recording a file again restarts its
    # grace period.
    return OnDeleteCte(
        f"""
        recorded AS (
            INSERT INTO {_TABLE} (storage_ref)
            SELECT DISTINCT a.item ->> 'storage_ref'
            FROM removed r CROSS JOIN LATERAL jsonb_array_elements(r.attachments) a(item)
            WHERE a.item -> 'owned' = 'true'::jsonb AND jsonb_typeof(a.item -> 'storage_ref') = 'string'
                AND char_length(a.item ->> 'storage_ref') <= {MAX_LENGTH}
                AND octet_length(a.item ->> 'storage_ref') <= {_MAX_KEY_BYTES} AND {condition}
            ORDER BY 1
            ON CONFLICT (storage_ref) DO UPDATE SET recorded_at = now())""",
        reads=("attachments",),
    )


_IS_IN_DATABASE_SQL: Final = f"starts_with(a.item ->> 'storage_ref', '{DATABASE_REF_PREFIX}')"
RECORD_WITH_ROWS: Final = _build_record_cte("true")
"""SQL that queues the outbox-managed attachment files of deleted messages for deletion."""
RECORD_STORE_FILES: Final = _build_record_cte(f"NOT {_IS_IN_DATABASE_SQL}")
"""The same for messages that move to the archive, which keep their files in the database."""
RECORD_DATABASE_FILES: Final = _build_record_cte(_IS_IN_DATABASE_SQL)
"""The same for messages that are deleted from the archive, whose other files have already been queued."""

_ARCHIVED_REFS_SQL: Final = f"""
    SELECT jsonb_path_query(attachments, '$[*].storage_ref') #>> '{{}}' FROM {MAIL.archive}
    WHERE attachments <> '[]'::jsonb"""

# One statement reads both tables, or it could miss an email that is being archived. Unlike a join, INTERSECT reads the
# archive only once whatever the statistics say. Deleting a file's last email queues the file again.
_UNQUEUE_USED_DATABASE_FILES_SQL: Final = f"""
    WITH due AS MATERIALIZED (
        SELECT storage_ref FROM {_TABLE}
        WHERE recorded_at < %(before)s AND starts_with(storage_ref, '{DATABASE_REF_PREFIX}')),
    used AS (
        SELECT storage_ref FROM due WHERE {_IS_REFERENCED_SQL % "due.storage_ref"}
        UNION ALL (SELECT storage_ref FROM due INTERSECT {_ARCHIVED_REFS_SQL} AND EXISTS (SELECT FROM due)))
    DELETE FROM {_TABLE} WHERE storage_ref = ANY (ARRAY(
        SELECT storage_ref FROM {_TABLE}
        WHERE storage_ref = ANY (ARRAY(SELECT storage_ref FROM used)) AND recorded_at < %(before)s
        ORDER BY storage_ref FOR UPDATE))"""

_TAKE_SQL: Final = f"""
        UPDATE {_TABLE} SET recorded_at = now()
        WHERE storage_ref = ANY (ARRAY(
            SELECT f.storage_ref FROM {_TABLE} f
            WHERE f.recorded_at < %(before)s AND starts_with(f.storage_ref, %(prefix)s)
            ORDER BY f.recorded_at LIMIT {_BATCH} FOR UPDATE SKIP LOCKED))
        RETURNING storage_ref, error_code"""

_RECORD_CANDIDATES_SQL: Final = f"""
        INSERT INTO {_TABLE} (storage_ref)
        SELECT o.ref FROM candidates o
        WHERE octet_length(o.ref) <= {_MAX_KEY_BYTES} AND NOT {_IS_REFERENCED_SQL % "o.ref"}
            AND NOT EXISTS (SELECT FROM {_TABLE} t WHERE t.storage_ref = o.ref)
        ORDER BY 1 LIMIT %(limit)s
        ON CONFLICT (storage_ref) DO NOTHING"""
RECORD_ORPHANS_SQL: Final = f"WITH candidates (ref) AS (SELECT unnest(%(refs)s::text[])) {_RECORD_CANDIDATES_SQL}"
_RECORD_DATABASE_ORPHANS_SQL: Final = f"""
    WITH old AS MATERIALIZED (
        SELECT '{DATABASE_REF_PREFIX}' || id FROM email_outbox_files
        WHERE created_at < now() - make_interval(secs => %(seconds)s)),
    candidates (ref) AS (SELECT * FROM old EXCEPT {_ARCHIVED_REFS_SQL} AND EXISTS (SELECT FROM old))
    {_RECORD_CANDIDATES_SQL}"""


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
    (before,) = connection.execute("SELECT now() - make_interval(secs => %s)", [grace_seconds]).fetchone() or (None,)
    _execute_without_timeout(connection, _UNQUEUE_USED_DATABASE_FILES_SQL, {"before": before})
    deadline = time.monotonic() + max_seconds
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
    for store in folders:
        try:
            for refs in _iter_batches(stores.list_managed_files(store, age_seconds)):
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
    parameters = {"seconds": age_seconds, "limit": max_files - recorded}
    recorded += _execute_without_timeout(connection, _RECORD_DATABASE_ORPHANS_SQL, parameters)
    if recorded >= max_files:
        _log.warning("orphans_swept_in_part", extra={"store": _DATABASE_STORE, "recorded": recorded})
    return recorded


def _execute_without_timeout(connection: Connection[Any], sql: str, parameters: Mapping[str, Any]) -> int:
    """Run a statement that may read the whole archive, and return the number of rows that it changed."""
    with extend_timeout(connection), connection.transaction():
        set_transaction_parameters(connection, {"statement_timeout": "0", "jit": "off"})
        return connection.execute(sql, parameters).rowcount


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
