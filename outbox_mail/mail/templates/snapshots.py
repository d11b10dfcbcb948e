"""The versions of templates that mails were made of, each kept once in the database."""

from __future__ import annotations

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

from outbox_mail.errors import DatabaseUnavailableError, cause_of
from outbox_mail.mail.compose.content import Version
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest, parse_manifest
from outbox_mail.outbox.status import Status

logger = logging.getLogger(__name__)

RENEW_SECONDS: Final = 3600.0
_RETRY_SECONDS: Final = 60.0
_MARGIN: Final = "interval '1 day'"
"""Far longer than a worker that sends with a version takes to renew it, the database's outages included."""


class Keeper:
    """Writes down what mails are made of, in a thread of its own that ends when there is nothing to write.

    No mail waits for it, and none fails when it can't write: it tries again with a later mail. ``connect`` gives a
    connection in autocommit for a block. Make it after any fork.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._renew_at: dict[str, float] = {}
        self._waiting: deque[Version] = deque()
        self._writes = False

    def keep(self, version: Version) -> None:
        """Have it written, once an hour while mails are made of it. Returns at once."""
        now = time.monotonic()
        if now < self._renew_at.get(version.id, 0.0):
            return
        with self._lock:
            if now < self._renew_at.get(version.id, 0.0):
                return
            self._renew_at[version.id] = now + RENEW_SECONDS
            self._waiting.append(version)
            begins, self._writes = not self._writes, True
        if begins:
            threading.Thread(target=self._write, name="template versions", daemon=True).start()

    def _write(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._writes = False
                    return
                version = self._waiting.popleft()
            try:
                with self._connect() as connection:
                    write(connection, version)
            except (psycopg.Error, DatabaseUnavailableError) as error:
                logger.warning("template_version_not_kept", extra={"error": cause_of(error)})
                self._renew_at[version.id] = time.monotonic() + _RETRY_SECONDS


def write(connection: Connection[Any], version: Version) -> None:
    """Keep a version, or say that it is still in use. Each file is a transaction of its own, so nobody waits long."""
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


def read(connection: Connection[Any], id_: UUID) -> Version | None:
    """A version as it was kept; None when it, or a file of it, is not there."""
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
    return Version(str(id_), template, default_locale, made_by, files)


def last_manifests(connection: Connection[Any], *, besides: Collection[str]) -> dict[str, Manifest]:
    """What other templates than ``besides`` said of themselves when mails were last made of them."""
    found = connection.execute(
        """SELECT DISTINCT ON (v.template) v.template, f.content FROM email_sent_templates v
            JOIN email_sent_template_files f ON f.content_hash = v.files ->> (v.template || %s)
            WHERE v.template <> ALL (%s) ORDER BY v.template, v.used_at DESC""",
        [f"/{FILE_NAME}", list(besides)],
    ).fetchall()
    manifests = {}
    for template, content in found:
        with suppress(ValueError):  # a newer version of the program wrote it
            manifests[template] = parse_manifest(bytes(content).decode())
    return manifests


def used_versions(connection: Connection[Any], template: str) -> list[tuple[UUID, datetime]]:
    """The newest 50 versions that mails of a template were made of, and until when, an hour more or less."""
    return connection.execute(
        "SELECT version, used_at FROM email_sent_templates WHERE template = %s ORDER BY used_at DESC LIMIT 50",
        [template],
    ).fetchall()


def forget_unused(connection: Connection[Any]) -> None:
    """Remove the versions that no message names: no SENT one is as old as their last use.

    While the archive has messages, all stay. To know which they name, each of them would have to be read.
    """
    for table in ("email_sent_templates", "email_sent_template_files"):
        connection.execute(
            f"""DELETE FROM {table} v WHERE v.used_at < now() - {_MARGIN}
                AND NOT EXISTS (SELECT FROM email_messages_archive)
                AND NOT EXISTS (SELECT FROM email_messages m
                    WHERE m.status = '{Status.SENT}' AND m.sent_at < v.used_at + {_MARGIN})"""
        )
