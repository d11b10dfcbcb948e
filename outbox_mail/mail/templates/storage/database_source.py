"""Load templates from the database, and poll for changes once a second.

Template versions are immutable, and every activation adds a row to ``email_template_activations``. The poll
therefore only needs to read the highest id in that table.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError, ErrorClass, TemplateError, get_error_class_name
from outbox_mail.mail.templates.storage.encoding import convert_stored_file
from outbox_mail.mail.templates.storage.file_cache import REFRESH_TIMEOUT_SECONDS
from outbox_mail.mail.templates.storage.sources import DATABASE, FileTree

logger = logging.getLogger(__name__)

Unit = tuple[str, int]
"""The name and version of a template or layout folder."""

_NEWEST: Final = "SELECT max(id) FROM email_template_activations"
_ACTIVE: Final = "SELECT DISTINCT ON (name) name, version FROM email_template_activations ORDER BY name, id DESC"
_FILES: Final = """SELECT f.name, f.version, f.path, f.content FROM email_template_files f
    JOIN unnest(%s::text[], %s::int[]) AS wanted (name, version) USING (name, version)"""


class DatabaseSource:
    """A thread-safe template source that loads the active template versions from the database and caches them.

    If the database is unavailable, the cached versions stay in use and the query is retried every ``retry_seconds``.
    """

    def __init__(
        self,
        connect: Callable[[], AbstractContextManager[Connection[Any]]],
        *,
        poll_seconds: float = 1.0,
        retry_seconds: float = 5.0,
    ) -> None:
        self.label = DATABASE
        self._connect = connect
        self._poll_seconds = poll_seconds
        self._retry_seconds = retry_seconds
        self._lock = threading.Lock()
        self._poll_at = 0.0
        self._tree: FileTree | None = None
        self._newest: int | None = None
        self._units: dict[Unit, dict[str, bytes]] = {}
        self._failure = ""

    def get_file_tree(self) -> FileTree:
        """Return the files of all active template versions. The result is cached for ``poll_seconds`` seconds.

        Raises a transient ``TemplateError`` if nothing is cached and the database is unavailable.
        """
        known = self._tree
        late_seconds = time.monotonic() - self._poll_at
        if known is not None and late_seconds < 0:
            return known
        # After an idle period, wait for the refresh rather than use a stale version, as the file cache does.
        timeout_seconds = 0 if late_seconds < self._poll_seconds else REFRESH_TIMEOUT_SECONDS
        if not self._lock.acquire(timeout=-1 if known is None else timeout_seconds):
            assert known is not None  # noqa: S101 - otherwise acquire() has no timeout
            return known
        try:
            if time.monotonic() >= self._poll_at:
                self._poll_for_changes()
            if self._tree is None:
                raise TemplateError(
                    "template_unreadable",
                    f"the templates in the database can't be read ({self._failure}). "
                    "Check that the database is running and migrated",
                    error_class=ErrorClass.UNAVAILABLE,
                )
            return self._tree
        finally:
            self._lock.release()

    def _poll_for_changes(self) -> None:
        try:
            with self._connect() as connection:
                newest = _fetch_latest_activation_id(connection)
                if self._tree is None or newest != self._newest:
                    units = fetch_active_folders(connection, self._units)
                    self._tree = FileTree(flatten_folders(units))
                    self._units, self._newest = units, newest
        except (psycopg.Error, DatabaseUnavailableError) as error:
            if not self._failure:
                logger.warning("templates_database_unavailable", extra={"error": get_error_class_name(error)})
            self._failure = get_error_class_name(error)
            self._poll_at = time.monotonic() + self._retry_seconds
            return
        self._failure = ""
        self._poll_at = time.monotonic() + self._poll_seconds


def _fetch_latest_activation_id(connection: Connection[Any]) -> int | None:
    row = connection.execute(_NEWEST).fetchone()
    return None if row is None else row[0]


def fetch_active_folders(
    connection: Connection[Any], known: dict[Unit, dict[str, bytes]] | None = None
) -> dict[Unit, dict[str, bytes]]:
    """Fetch the files of every active template version, as ``{(name, version): {path: content}}``.

    Versions that are already in the ``known`` dict are not fetched again.
    """
    known = known or {}
    active: list[Unit] = [(name, version) for name, version in connection.execute(_ACTIVE)]
    missing = [unit for unit in active if unit not in known]
    fetched: dict[Unit, dict[str, bytes]] = {unit: {} for unit in missing}
    if missing:
        rows = connection.execute(_FILES, [[name for name, _ in missing], [version for _, version in missing]])
        for name, version, path, content in rows:
            fetched[name, version][path] = convert_stored_file(bytes(content), path)
    return {unit: fetched[unit] if unit in fetched else known[unit] for unit in active}


def flatten_folders(units: dict[Unit, dict[str, bytes]]) -> dict[str, bytes]:
    """Merge the files of all template and layout folders into one dict, keyed by relative path."""
    return {f"{name}/{path}": content for (name, _), files in units.items() for path, content in files.items()}
