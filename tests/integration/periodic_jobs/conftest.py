"""Fixtures for testing retention, the reaper and attachment cleanup."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg.sql import SQL
from psycopg.types.json import Jsonb

from outbox_mail import Attachment
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.retention import apply_email_retention
from outbox_mail.outbox.signals import Signal, Signals
from outbox_mail.outbox.status import Status
from tests.support.emails import insert_email, insert_emails


@dataclass
class CleanupHarness:
    """An outbox and an attachment store for cleanup jobs, with the signals that the jobs emit."""

    connection: psycopg.Connection[Any]
    database_url: str
    folder: Path
    stores: AttachmentStores
    signals: Signals = field(default_factory=Signals)
    emitted_signals: list[Signal] = field(default_factory=list)

    @property
    def store(self) -> str:
        """The URL of the attachment store."""
        return f"file://{self.folder}"

    def insert(self, status: Status, days: float, *attachments: object, **columns: object) -> UUID:
        """Insert a row that has had ``status`` for ``days`` days."""
        since = timedelta(days=-days)
        defaults = {"to": ["a@example.com"], "template": "T", "claims": 0 if status is Status.PENDING else 1}
        defaults |= {"attachments": Jsonb(list(attachments)), "created_at": since, "due_at": since}
        return insert_email(self.connection, status, since=since, **defaults | columns)

    def insert_many(self, status: Status, count: int, days: float) -> None:
        """Insert ``count`` rows with timestamps one second apart."""
        since = SQL("now() - make_interval(secs => {} - n)").format(days * 86_400)
        insert_emails(self.connection, count, status, since=since, to=["a@example.com"], template="T", claims=1)

    def store_owned_file(self, data: bytes = b"x") -> dict[str, Any]:
        """Store an owned file and return its attachment reference."""
        return Attachment.from_bytes(data, filename="a.txt", store=self.store).as_json()

    def get_path(self, attachment: dict[str, Any]) -> Path:
        """Return the local path of an attachment."""
        return Path(str(attachment["storage_ref"]).removeprefix("file://"))

    def run_retention(self, **changes: Any) -> int:
        """Run retention once. By default, keep SENT rows for 60 days and FAILED rows for 90, with no file grace
        period.
        """
        wanted: dict[str, Any] = {
            "sent_days": 60,
            "failed_days": 90,
            "batch_size": 100,
            "archive": False,
            "grace_seconds": 0,
        }
        return apply_email_retention(self.connection, self.stores, self.signals, **wanted | changes)

    def fetch_ids(self, table: str = "email_messages") -> set[UUID]:
        """Return the ids of all rows in a table."""
        return {row[0] for row in self.connection.execute(f"SELECT id FROM {table}".encode()).fetchall()}

    def fetch_pending_removals(self) -> list[str]:
        """Return the references of the files that are queued for removal."""
        rows = self.connection.execute("SELECT storage_ref FROM email_files_to_remove ORDER BY 1").fetchall()
        return [row[0] for row in rows]


@pytest.fixture
def harness(connection: psycopg.Connection[Any], database_url: str, tmp_path: Path) -> CleanupHarness:
    """An empty outbox and an empty store."""
    folder = tmp_path / "files"
    folder.mkdir()
    made = CleanupHarness(connection, database_url, folder, AttachmentStores([f"file://{folder}"]))
    made.signals.subscribe(made.emitted_signals.append)
    return made
