"""Check at process startup that the database schema is up to date, without importing Alembic or SQLAlchemy."""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import psycopg

from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.version import (
    LATEST_VERSION,
    describe_outdated_schema,
    read_table_revision,
)
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.db.schema_location import describe_outbox_elsewhere
from outbox_mail.outbox.signals import DatabaseUnavailable, Signals

if TYPE_CHECKING:
    from outbox_mail.settings import Settings

_POLL_SECONDS: Final = 1.0
_LOG_INTERVAL_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


def find_schema_problem(connection: psycopg.Connection[Any]) -> str | None:
    """Explain why this release cannot use the schema, or return None if it can.

    A newer schema is accepted, so that processes of this release can restart during a rolling upgrade.
    """
    run_query = partial(_fetch_column, connection)
    version = read_table_revision(run_query)
    if version >= LATEST_VERSION:
        return None
    if elsewhere := describe_outbox_elsewhere(run_query):
        return f"database: {elsewhere}"
    return describe_outdated_schema(version)


def refuse_outdated_schema(connection: psycopg.Connection[Any]) -> None:
    """Raise ``MigrationError`` if the outbox is too old. The caller's queries report missing tables and privileges."""
    version = read_table_revision(partial(_fetch_column, connection))
    if version and version < LATEST_VERSION:
        raise MigrationError(describe_outdated_schema(version))


def _fetch_column(connection: psycopg.Connection[Any], query: str) -> list[Any]:
    return [row[0] for row in connection.execute(query.encode())]


def require_migrated_schema(settings: Settings, *, process: str) -> None:
    """Raise ``MigrationError`` if the schema is outdated, or ``psycopg.Error`` if its version cannot be read."""
    timeout_seconds = settings.database_timeout_seconds
    with open_session(
        settings.database_url.get_secret_value(),
        part=f"{process} startup",
        connect_seconds=max(2, round(timeout_seconds)),
        response_timeout_seconds=timeout_seconds,
    ) as connection:
        problem = find_schema_problem(connection)
        if problem:
            raise MigrationError(problem)


def wait_for_schema(settings: Settings, signals: Signals, *, process: str, wait: Callable[[float], bool]) -> bool:
    """Block until the database is reachable and migrated. Return False if the process is stopped first.

    ``wait`` sleeps for the given number of seconds, and returns True on shutdown.
    """
    log_at = 0.0
    while True:
        try:
            require_migrated_schema(settings, process=process)
        except MigrationError as error:
            if time.monotonic() >= log_at:
                _log.error("schema_outdated", extra={"required": LATEST_VERSION, "advice": str(error)})
                log_at = time.monotonic() + _LOG_INTERVAL_SECONDS
        except psycopg.Error as error:
            first_line = str(error).partition("\n")[0]
            signals.emit(DatabaseUnavailable(process, f"{type(error).__name__}: {first_line[:200]}", _POLL_SECONDS))
        else:
            return True
        if wait(_POLL_SECONDS):
            return False
