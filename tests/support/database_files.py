"""Inserts and counts the files in ``email_outbox_files``."""

from typing import Any
from uuid import uuid4

from psycopg import Connection

from outbox_mail.mail.attachments.database_refs import build_database_ref


def insert_file(connection: Connection[Any], content: bytes = b"%PDF", *, age_days: int = 0) -> dict[str, Any]:
    """Insert a file, and return its entry for an email's ``attachments`` column."""
    id_ = uuid4()
    connection.execute(
        "INSERT INTO email_outbox_files (id, content, created_at) VALUES (%s, %s, now() - make_interval(days => %s))",
        [id_, content, age_days],
    )
    return {"filename": "invoice.pdf", "storage_ref": build_database_ref(id_), "owned": True}


def count_files(connection: Connection[Any]) -> int:
    return connection.execute("SELECT FROM email_outbox_files").rowcount
