"""Writes to messages without waiting in PostgreSQL for their row locks.

An application's transaction locks the emails that it cancels, perhaps for minutes. A statement that waited for such a
lock would occupy a thread and a connection that other messages need.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError, get_error_class_name
from outbox_mail.outbox.db.pool import WRITE_TIMEOUT_SECONDS, Database
from outbox_mail.outbox.deliver.pre_send_errors import describe_exception
from outbox_mail.outbox.records import Outbox, format_uuid_array
from outbox_mail.outbox.status import Status

_RELAY_WAIT_SECONDS: Final = 5.0
"""The longest wait for an unpublished message. The relay sends an id to the broker just before it commits."""
_BRIEF_WAIT_SECONDS: Final = 0.1
"""The longest wait for any other lock. The service's own statements hold theirs for milliseconds."""
_NO_WAIT_SECONDS: Final = 1.0
"""The time without waiting after a wait was in vain, because one transaction may have locked thousands of rows."""
_FIRST_PAUSE_SECONDS: Final = 0.001
_MAX_PAUSE_SECONDS: Final = 0.2

_log = logging.getLogger(__name__)


class RowLockedError(Exception):
    """Another transaction has locked a message, so nothing was written."""

    def __init__(self, *, is_unpublished: bool) -> None:
        super().__init__()
        self.is_unpublished = is_unpublished


@cache
def _build_lock_sql(outbox: Outbox) -> str:
    # The timeout releases the locks if this process freezes.
    return f"""
        SELECT bool_or(m.status = '{Status.PENDING}' AND m.published_at IS NULL),
            set_config('idle_in_transaction_session_timeout', '15s', true)
        FROM {outbox.table} m WHERE m.id = ANY (%(ids)s::uuid[]) AND m.id <> ALL (ARRAY(
            SELECT n.id FROM {outbox.table} n WHERE n.id = ANY (%(ids)s::uuid[]) FOR NO KEY UPDATE SKIP LOCKED))"""


class LockAwareWriter:
    """Runs a write once it has locked the messages. It holds no connection while it waits. The class is thread-safe."""

    def __init__(self, database: Database, outbox: Outbox) -> None:
        self._database = database
        self._outbox = outbox
        self._gave_up_at: dict[float, float] = {}
        """The time at which a wait of each length last ended in vain."""
        self._postponed: set[threading.Thread] = set()

    def write[T](
        self,
        ids: Sequence[UUID],
        operation: Callable[[Connection[Any]], T],
        *,
        timeout_seconds: float,
        interruptible: bool = True,
    ) -> tuple[T, int]:
        """Call ``operation`` as ``Database.run_with_retries()`` does. Raise ``RowLockedError`` if a lock persists."""
        started_at = time.monotonic()
        pause_seconds = _FIRST_PAUSE_SECONDS
        write = partial(self._lock_and_write, ids, operation)
        while True:
            try:
                return self._database.run_with_retries(
                    write, timeout_seconds=timeout_seconds, interruptible=interruptible
                )
            except RowLockedError as locked:
                wait_seconds = _RELAY_WAIT_SECONDS if locked.is_unpublished else _BRIEF_WAIT_SECONDS
                now = time.monotonic()
                was_in_vain = now - self._gave_up_at.get(wait_seconds, -math.inf) < _NO_WAIT_SECONDS
                if was_in_vain or now - started_at >= wait_seconds:
                    self._gave_up_at[wait_seconds] = now
                    raise
            time.sleep(pause_seconds)
            pause_seconds = min(2 * pause_seconds, _MAX_PAUSE_SECONDS)

    def write_later[T](
        self, id_: UUID, operation: Callable[[Connection[Any]], T], report: Callable[[T, int], None]
    ) -> None:
        """Start a thread that calls ``operation`` once the message is free, and then ``report`` with the result."""

        # If the lock outlasts the lease, the reaper may reach the row before this thread does, and the message may be
        # sent twice.
        def write_when_free() -> None:
            try:
                result, tries = self._poll_until_written(id_, operation)
                report(result, tries)
            except (RowLockedError, DatabaseUnavailableError) as error:
                # The reaper recovers the message.
                _log.warning("delivery_deferred", extra={"message_id": str(id_), "error": get_error_class_name(error)})
            except Exception as error:  # noqa: BLE001 - logged as in a worker thread
                _log.error("worker_thread_failed", extra=describe_exception(error))
            finally:
                self._postponed.discard(threading.current_thread())

        thread = threading.Thread(target=write_when_free, name="locked outcome", daemon=True)
        self._postponed.add(thread)
        thread.start()

    def wait_for_postponed_writes(self) -> None:
        """Wait until the threads of ``write_later()`` have finished."""
        while self._postponed:
            time.sleep(_MAX_PAUSE_SECONDS)

    def _lock_and_write[T](
        self, ids: Sequence[UUID], operation: Callable[[Connection[Any]], T], connection: Connection[Any]
    ) -> T:
        with connection.transaction():
            [(is_unpublished, _)] = connection.execute(
                _build_lock_sql(self._outbox), {"ids": format_uuid_array(ids)}
            ).fetchall()
            if is_unpublished is None:
                return operation(connection)
        # Raised after the commit, because a rollback makes psycopg discard its prepared statements.
        raise RowLockedError(is_unpublished=is_unpublished)

    def _poll_until_written[T](self, id_: UUID, operation: Callable[[Connection[Any]], T]) -> tuple[T, int]:
        give_up_at = time.monotonic() + WRITE_TIMEOUT_SECONDS
        write = partial(self._lock_and_write, [id_], operation)
        while True:
            time.sleep(_MAX_PAUSE_SECONDS)
            try:
                return self._database.run_with_retries(
                    write, timeout_seconds=WRITE_TIMEOUT_SECONDS, interruptible=False
                )
            except RowLockedError:
                if time.monotonic() > give_up_at:
                    raise
