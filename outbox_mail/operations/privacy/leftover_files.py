"""Attachment files that were to go with their messages, and stay when these are erased."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.attachments.managed_names import is_owned
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.privacy.erasure import batches

_OWNED: Final = f"""
    SELECT m.id, f.ref #>> '{{}}'
    FROM (SELECT id, attachments FROM {MAIL.table} UNION ALL SELECT id, attachments FROM {MAIL.archive}) m
        CROSS JOIN LATERAL jsonb_path_query(m.attachments, '$[*] ? (@.owned == true).storage_ref') f(ref)
    WHERE m.id = ANY (%s)"""


def files_not_stored(
    connection: Connection[Any], ids: Iterable[UUID], owned_stores: Sequence[str]
) -> set[tuple[UUID, str]]:
    """The files of these messages that retention leaves, since the outbox did not store them.

    Each with its message's id. Those in ``owned_stores`` go all the same. Ask before the messages are erased.
    """
    folders = tuple(f"{store.rstrip('/')}/" for store in owned_stores)
    found: set[tuple[UUID, str]] = set()
    for some in batches(sorted(ids)):
        found.update(
            (id_, ref)
            for id_, ref in connection.execute(_OWNED, [some])
            if _is_anothers(ref) and not ref.startswith(folders)
        )
    return found


def count_left(files: Iterable[tuple[UUID, str]], erased: Iterable[UUID]) -> int:
    """How many of ``files_not_stored`` stay behind the messages that were erased."""
    gone = set(erased)
    return len({ref for id_, ref in files if id_ in gone})


def _is_anothers(ref: str | None) -> bool:
    try:
        return not is_owned(StorageRef.parse(ref))
    except ValueError:
        # No store has a file of this name.
        return False


def advice(files: int) -> str:
    """What to say of so many to whoever erased the messages."""
    return (
        f"Attachment files left: {files:,}. The outbox did not store them. Remove them yourself, or name their folder "
        "in OUTBOX_MAIL_OWNED_STORES: then retention removes them"
    )
