"""A process writes its progress down, on a connection of its own that is opened for each word."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import psycopg

from outbox_mail.errors import RUN_MIGRATE, is_not_migrated
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.process_registry import forget, process_name, report_progress

REPORT_SECONDS: Final = 5.0
"""How often a process reports."""

_log = logging.getLogger(__name__)


class Progress:
    """The line of a process of ``kind`` in ``outbox_processes``. A database that is away is logged and passed over."""

    def __init__(
        self, kind: str, url: str, announce: Callable[[psycopg.Connection[Any]], Mapping[str, Any]] = lambda _: {}
    ) -> None:
        """``announce`` stores the process's configuration before each report, and returns details to add to it."""
        self._kind, self._url, self._announce = kind, url, announce
        self._started = True
        self._announced: Mapping[str, Any] = {}

    def announce(self) -> None:
        """Store the configuration ahead of the first report, which tries again and logs a failure."""
        with suppress(psycopg.Error), self._connected() as connection:
            self._announce_unless_locked(connection)

    def _announce_unless_locked(self, connection: psycopg.Connection[Any]) -> Mapping[str, Any]:
        """Return the latest details. A lock on one channel's tables must not stop the process's heartbeat."""
        with suppress(psycopg.errors.LockNotAvailable), connection.transaction():
            connection.execute("SET LOCAL lock_timeout = '2s'")
            self._announced = self._announce(connection)
        return self._announced

    def report(self, doing: str, details: Mapping[str, Any] | None = None) -> None:
        """This process got somewhere just now."""
        try:
            with self._connected() as connection:
                details = {**(details or {}), **self._announce_unless_locked(connection)}
                report_progress(connection, self._kind, doing, details, started=self._started)
            self._started = False
        except psycopg.Error as error:
            advice = {"advice": RUN_MIGRATE} if is_not_migrated(error) else {}
            _log.warning("progress_not_reported", extra={"error": type(error).__name__, **advice})

    def forget(self) -> None:
        """This process leaves in good order: nobody should wait for its next report."""
        try:
            with self._connected() as connection:
                forget(connection, process_name(self._kind))
        except psycopg.Error as error:
            _log.warning("progress_not_reported", extra={"error": type(error).__name__})

    def _connected(self) -> psycopg.Connection[Any]:
        return open_session(
            self._url, part=f"{self._kind} progress", connect_seconds=2, answer_seconds=5, tcp_user_timeout=2000
        )


class Reporter(threading.Thread):
    """Reports every few seconds what ``doing`` says, and nothing while that is None: the process hangs."""

    def __init__(self, progress: Progress, doing: Callable[[], str | None], details: Callable[[], Mapping[str, Any]]):
        super().__init__(name="progress", daemon=True)
        self._progress, self._doing, self._details = progress, doing, details
        self._leaving = threading.Event()

    def run(self) -> None:
        """Until the process leaves."""
        while True:
            if (doing := self._doing()) is not None:
                self._progress.report(doing, self._details())
            if self._leaving.wait(REPORT_SECONDS):
                return

    def leave(self) -> None:
        """The process leaves in good order."""
        self._leaving.set()
        self.join(timeout=REPORT_SECONDS)
        self._progress.forget()
