"""Templates in the database: which version is active, followed by one small look a second.

A unit is a template's folder, or a folder of layouts (``_layouts``). Its versions never change; one of them is active:
the one that the newest row of ``email_template_activations`` names. One writes there at a time, so that rows appear in
the order of their ids and the highest id tells whether anything is new.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError, ErrorClass, TemplateError, cause_of
from outbox_mail.mail.templates.file_cache import PATIENCE_SECONDS
from outbox_mail.mail.templates.sources import DATABASE, Tree

logger = logging.getLogger(__name__)

Unit = tuple[str, int]
"""Name and version."""

_NEWEST: Final = "SELECT max(id) FROM email_template_activations"
_ACTIVE: Final = "SELECT DISTINCT ON (name) name, version FROM email_template_activations ORDER BY name, id DESC"
_FILES: Final = """SELECT f.name, f.version, f.path, f.content FROM email_template_files f
    JOIN unnest(%s::text[], %s::int[]) AS wanted (name, version) USING (name, version)"""


class DatabaseShelf:
    """The active versions. Makes no connection before it is asked, and holds none between two looks; safe for threads.

    ``connect`` gives a connection for a block. In steady use threads go on with what is known while another looks. When
    the database is away, the last known versions go on serving, and it is tried again every ``retry_seconds``.
    """

    def __init__(
        self,
        connect: Callable[[], AbstractContextManager[Connection[Any]]],
        *,
        look_seconds: float = 1.0,
        retry_seconds: float = 5.0,
    ) -> None:
        self.label = DATABASE
        self._connect = connect
        self._look_seconds = look_seconds
        self._retry_seconds = retry_seconds
        self._lock = threading.Lock()
        self._look_at = 0.0
        self._tree: Tree | None = None
        self._newest: int | None = None
        self._units: dict[Unit, dict[str, bytes]] = {}
        self._failed = ""

    def tree(self) -> Tree:
        """The active files, as they were ``look_seconds`` ago at most.

        Raises ``TemplateError``, transient, when they were never read and the database can't be asked.
        """
        known = self._tree
        late_seconds = time.monotonic() - self._look_at
        if known is not None and late_seconds < 0:
            return known
        # As for files: after a pause nobody goes on with an old version.
        patience = 0 if late_seconds < self._look_seconds else PATIENCE_SECONDS
        if not self._lock.acquire(timeout=-1 if known is None else patience):
            assert known is not None  # noqa: S101 - else the lock was waited for
            return known
        try:
            if time.monotonic() >= self._look_at:
                self._look()
            if self._tree is None:
                raise TemplateError(
                    "template_unreadable",
                    f"the templates in the database can't be read ({self._failed}). See whether it is up and migrated",
                    error_class=ErrorClass.UNAVAILABLE,
                )
            return self._tree
        finally:
            self._lock.release()

    def _look(self) -> None:
        try:
            with self._connect() as connection:
                newest = _one(connection)
                if self._tree is None or newest != self._newest:
                    units = active_units(connection, self._units)
                    self._tree = Tree(tree_files(units))
                    self._units, self._newest = units, newest
        except (psycopg.Error, DatabaseUnavailableError) as error:
            if not self._failed:
                logger.warning("templates_database_unavailable", extra={"error": cause_of(error)})
            self._failed = cause_of(error)
            self._look_at = time.monotonic() + self._retry_seconds
            return
        self._failed = ""
        self._look_at = time.monotonic() + self._look_seconds


def _one(connection: Connection[Any]) -> int | None:
    row = connection.execute(_NEWEST).fetchone()
    return None if row is None else row[0]


def active_units(
    connection: Connection[Any], known: dict[Unit, dict[str, bytes]] | None = None
) -> dict[Unit, dict[str, bytes]]:
    """The active versions with their files by path; those in ``known`` are not fetched again."""
    known = known or {}
    active: list[Unit] = [(name, version) for name, version in connection.execute(_ACTIVE)]
    missing = [unit for unit in active if unit not in known]
    fetched: dict[Unit, dict[str, bytes]] = {unit: {} for unit in missing}
    if missing:
        rows = connection.execute(_FILES, [[name for name, _ in missing], [version for _, version in missing]])
        for name, version, path, content in rows:
            fetched[name, version][path] = bytes(content)
    return {unit: fetched[unit] if unit in fetched else known[unit] for unit in active}


def tree_files(units: dict[Unit, dict[str, bytes]]) -> dict[str, bytes]:
    """Their files by path below the place."""
    return {f"{name}/{path}": content for (name, _), files in units.items() for path, content in files.items()}
