"""Find the attachment files that remain after their messages are erased, either for good or until retention runs."""

from collections.abc import Iterable, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.attachments.database_refs import DATABASE_REF_PREFIX, parse_database_ref
from outbox_mail.mail.attachments.managed_files import is_managed_file
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.privacy.erasure import split_into_batches

_OWNED_FILES_SQL: Final = f"""
    SELECT m.id, f.ref #>> '{{}}'
    FROM (SELECT id, attachments FROM {MAIL.table} UNION ALL SELECT id, attachments FROM {MAIL.archive}) m
        CROSS JOIN LATERAL jsonb_path_query(m.attachments, '$[*] ? (@.owned == true).storage_ref') f(ref)
    WHERE m.id = ANY (%s)"""
_QUEUED_FILES_SQL: Final = f"""
    SELECT m.id, f.ref #>> '{{}}'
    FROM (SELECT id, attachments, '' AS prefix FROM {MAIL.table}
        UNION ALL SELECT id, attachments, '{DATABASE_REF_PREFIX}' FROM {MAIL.archive}) m
        CROSS JOIN LATERAL jsonb_path_query(m.attachments, '$[*] ? (@.owned == true).storage_ref') f(ref)
    WHERE m.id = ANY (%s) AND starts_with(f.ref #>> '{{}}', m.prefix)"""
"""A query for the files that erasure queues for deletion. An archived email keeps only its files in the database."""


def find_leftover_files(
    connection: Connection[Any], ids: Iterable[UUID], owned_stores: Sequence[str]
) -> set[tuple[UUID, str]]:
    """Return ``(message id, storage reference)`` for each attachment file that erasing would leave behind.

    Only attachments with ``owned=True`` are considered. Such a file is left behind if the outbox did not store it
    and it is not in one of the ``owned_stores`` folders. Call this function before erasing the messages.
    """
    folders = tuple(f"{store.rstrip('/')}/" for store in owned_stores)
    files: set[tuple[UUID, str]] = set()
    for batch in split_into_batches(sorted(ids)):
        files.update(
            (id_, ref)
            for id_, ref in connection.execute(_OWNED_FILES_SQL, [batch])
            if _is_stored_by_application(ref) and not ref.startswith(folders)
        )
    return files


def find_queued_files(connection: Connection[Any], ids: Iterable[UUID]) -> set[tuple[UUID, str]]:
    """Return ``(message id, storage reference)`` for each attachment file that erasing would queue for deletion.

    Call this function before erasing the messages. Retention deletes the files that are not also leftover files.
    """
    files: set[tuple[UUID, str]] = set()
    for batch in split_into_batches(sorted(ids)):
        files.update(connection.execute(_QUEUED_FILES_SQL, [batch]))
    return files


def count_leftover_files(files: Iterable[tuple[UUID, str]], erased: Iterable[UUID]) -> int:
    """Count the distinct files, among those found before an erasure, whose messages were actually erased."""
    erased_ids = set(erased)
    return len({ref for id_, ref in files if id_ in erased_ids})


def _is_stored_by_application(ref: str | None) -> bool:
    if ref and parse_database_ref(ref):
        return False
    try:
        return not is_managed_file(StorageRef.parse(ref))
    except ValueError:
        # An invalid reference cannot point to a file in any store.
        return False


def format_leftover_files_notice(files: int) -> str:
    """Return the notice that tells the operator how to remove leftover files."""
    return (
        f"Attachment files left: {files:,}. The outbox did not store them. Remove them manually, or add their folder "
        "to OUTBOX_MAIL_OWNED_STORES so that retention removes them"
    )
