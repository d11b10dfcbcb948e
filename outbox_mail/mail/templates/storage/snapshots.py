"""Store deduplicated snapshots of the template versions used to render emails."""

import hashlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.types.json import Jsonb

from outbox_mail.errors import DatabaseUnavailableError, get_error_class_name
from outbox_mail.mail.compose.content import TemplateSnapshot
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest, parse_manifest
from outbox_mail.outbox.status import Status

logger = logging.getLogger(__name__)

RENEW_SECONDS: Final = 3600.0
_RETRY_SECONDS: Final = 60.0
_MARGIN: Final = "interval '1 day'"
"""The safety margin before a snapshot counts as unused. Workers refresh ``used_at`` far more often than this."""
_IS_UNUSED: Final = f"""v.used_at < now() - {_MARGIN}
    AND NOT EXISTS (SELECT FROM email_messages_archive)
    AND NOT EXISTS (SELECT FROM email_messages m
        WHERE m.status = '{Status.SENT}' AND m.sent_at < v.used_at + {_MARGIN})"""


class SnapshotWriter:
    """Saves template snapshots to the database in a background thread, so that saving never delays delivery.

    A failed write is retried when the template is next used. ``connect`` must return a context manager for an
    autocommit connection. Create the instance after the process forks.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._renew_at: dict[str, float] = {}
        self._waiting: deque[TemplateSnapshot] = deque()
        self._is_writing = False

    def queue_snapshot(self, version: TemplateSnapshot) -> None:
        """Queue a template snapshot to be saved in the background, unless it was already saved in the last hour."""
        now = time.monotonic()
        if now < self._renew_at.get(version.id, 0.0):
            return
        with self._lock:
            if now < self._renew_at.get(version.id, 0.0):
                return
            self._renew_at[version.id] = now + RENEW_SECONDS
            self._waiting.append(version)
            should_start, self._is_writing = not self._is_writing, True
        if should_start:
            threading.Thread(target=self._save_queued_snapshots, name="template versions", daemon=True).start()

    def _save_queued_snapshots(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._is_writing = False
                    return
                version = self._waiting.popleft()
            try:
                with self._connect() as connection:
                    save_snapshot(connection, version)
            except (psycopg.Error, DatabaseUnavailableError) as error:
                logger.warning("template_snapshot_save_failed", extra={"error": get_error_class_name(error)})
                self._renew_at[version.id] = time.monotonic() + _RETRY_SECONDS


def save_snapshot(connection: Connection[Any], version: TemplateSnapshot) -> None:
    """Save a template snapshot to the database, or update its last-used time if it is already saved.

    Each file is written in a separate transaction so that locks are held briefly.
    """
    hashes = {path: hashlib.sha256(content).hexdigest() for path, content in version.files.items()}
    for path, hash_ in hashes.items():
        renewed = connection.execute(
            "UPDATE email_sent_template_files SET used_at = now() WHERE content_hash = %s", [hash_]
        )
        if not renewed.rowcount:
            connection.execute(
                """INSERT INTO email_sent_template_files (content_hash, content) VALUES (%s, %s)
                    ON CONFLICT (content_hash) DO UPDATE SET used_at = now()""",
                [hash_, version.files[path]],
            )
    connection.execute(
        """INSERT INTO email_sent_templates (version, template, default_locale, made_by, files)
            VALUES (%s, %s, %s, %s, %s) ON CONFLICT (version) DO UPDATE SET used_at = now()""",
        [version.id, version.template, version.default_locale, version.made_by, Jsonb(hashes)],
    )


def load_snapshot(connection: Connection[Any], id_: UUID) -> TemplateSnapshot | None:
    """Load a template snapshot from the database. Return None if the snapshot or any of its files is missing."""
    found = connection.execute(
        "SELECT template, default_locale, made_by, files FROM email_sent_templates WHERE version = %s", [id_]
    ).fetchone()
    if found is None:
        return None
    template, default_locale, made_by, hashes = found
    contents = dict(
        connection.execute(
            "SELECT content_hash, content FROM email_sent_template_files WHERE content_hash = ANY (%s)",
            [list(hashes.values())],
        ).fetchall()
    )
    if not contents.keys() >= set(hashes.values()):
        return None
    files = {path: bytes(contents[hash_]) for path, hash_ in hashes.items()}
    return TemplateSnapshot(str(id_), template, default_locale, made_by, files)


def load_last_used_manifests(connection: Connection[Any], *, exclude: Collection[str]) -> dict[str, Manifest]:
    """Return the ``template.toml`` settings from each template's most recently used snapshot, keyed by template
    name.

    Templates named in ``exclude`` are skipped.
    """
    found = connection.execute(
        """SELECT DISTINCT ON (v.template) v.template, f.content FROM email_sent_templates v
            JOIN email_sent_template_files f ON f.content_hash = v.files ->> (v.template || %s)
            WHERE v.template <> ALL (%s) ORDER BY v.template, v.used_at DESC""",
        [f"/{FILE_NAME}", list(exclude)],
    ).fetchall()
    manifests = {}
    for template, content in found:
        with suppress(ValueError):  # Written by a newer release.
            manifests[template] = parse_manifest(bytes(content).decode())
    return manifests


def list_recently_used_versions(connection: Connection[Any], template: str) -> list[tuple[UUID, datetime]]:
    """Return ``(version id, last used time)`` for the 50 most recently used versions of a template.

    The times are accurate to about an hour.
    """
    return connection.execute(
        "SELECT version, used_at FROM email_sent_templates WHERE template = %s ORDER BY used_at DESC LIMIT 50",
        [template],
    ).fetchall()


def delete_unused_snapshots(connection: Connection[Any]) -> None:
    """Delete the template snapshots that no stored message can still refer to.

    These are the snapshots that were last used at least a day before the oldest SENT message was sent, and that no
    unsent copy of an email needs. Nothing is deleted while the archive has messages, because finding their snapshots
    would need a full scan.
    """
    # Looking for unsent copies scans the table, so do it only if there is something to delete.
    if connection.execute(f"SELECT FROM email_sent_templates v WHERE {_IS_UNUSED} LIMIT 1").rowcount:
        connection.execute(
            f"""DELETE FROM email_sent_templates v WHERE {_IS_UNUSED} AND NOT EXISTS (
                SELECT FROM email_messages m WHERE m.status <> '{Status.SENT}' AND m.template_version = v.version)"""
        )
    connection.execute(
        f"""DELETE FROM email_sent_template_files v WHERE {_IS_UNUSED} AND NOT EXISTS (
            SELECT FROM email_sent_templates kept, jsonb_each_text(kept.files) file
            WHERE file.value = v.content_hash)"""
    )
