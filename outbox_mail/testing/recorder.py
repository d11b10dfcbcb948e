"""Records the outbox rows that the code under test writes, and tracks the status of their transactions."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from types import ModuleType
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from urllib.parse import quote, urlencode
from uuid import UUID

import psycopg
from psycopg import sql
from uuid_utils import uuid7

from outbox_mail.events import emission
from outbox_mail.events.insert import OUTBOX_EVENTS
from outbox_mail.mail.enqueue import EMAIL_MESSAGES
from outbox_mail.outbox.write import rows
from outbox_mail.outbox.write.drivers import (
    Rows,
    Statement,
    is_asyncpg_connection,
    make_statement_runner,
    run_statement_async,
)
from outbox_mail.outbox.write.sessions import get_async_session_connection, get_session_connection
from outbox_mail.outbox.write.statements import Statements, run_statements, run_statements_async
from outbox_mail.settings import Settings
from outbox_mail.testing.project_settings import load_project_settings
from outbox_mail.testing.sqlite_outbox import SqliteOutbox, is_sqlite

MAILS: Final = "email_messages"
EVENTS: Final = "outbox_events"
_PATCH_TARGETS: Final[tuple[tuple[ModuleType, str], ...]] = ((rows, MAILS), (emission, EVENTS))
"""Pairs of a module that inserts outbox rows and the name of the table that the module writes to."""

# Select text, because drivers decode JSON, arrays and numbers differently. xmin holds only the lower 32 bits of the
# transaction id. A savepoint has its own id, so rows in a rolled-back savepoint are detected too.
_READ: Final = """
    SELECT row_to_json(m)::text,
        ((pg_snapshot_xmax(pg_current_snapshot())::text::bigint >> 32 << 32) + m.xmin::text::bigint)::text
    FROM {table} m WHERE id = ANY (CAST(%(ids)s AS uuid[]))"""
_PARAMETERS: Final = frozenset(
    ("host", "hostaddr", "port", "user", "dbname", "options", "sslmode", "sslrootcert", "sslcert", "sslkey")
)


class TransactionOutcome(StrEnum):
    """The status of the transaction or savepoint that wrote a row."""

    COMMITTED = "committed"
    OPEN = "in progress"
    ROLLED_BACK = "aborted"


@dataclass(frozen=True, slots=True)
class RecordedRow:
    """A snapshot of a row at the time of insertion."""

    table: str
    row: dict[str, Any]
    transaction: str
    database_url: str
    """Empty if the row was written on a SQLite connection."""
    repeats: bool
    """True if the insert was skipped as a duplicate. The snapshot then shows the existing row from an earlier test."""

    @property
    def id(self) -> UUID:
        """The row's id."""
        return UUID(self.row["id"])

    def build_settings(self, given: Mapping[str, Any]) -> Settings:
        """Return ``Settings`` for the database that contains this row, with the given overrides applied."""
        return load_project_settings(given, self.database_url)


class RowState(NamedTuple):
    """A recorded row and the current status of its transaction."""

    written: RecordedRow
    outcome: TransactionOutcome


class OutboxRecorder:
    """Records the rows that ``enqueue()``, ``emit()`` and their variants write inside a ``recording()`` block."""

    def __init__(self) -> None:
        self._start_id = str(uuid7())
        """An id generated when the test starts. Ids are time-ordered, so smaller ids belong to earlier tests."""
        self._written: Final[dict[UUID, RecordedRow]] = {}
        self._final: Final[dict[UUID, TransactionOutcome]] = {}
        self._sqlite: Final = SqliteOutbox()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the rows that are written inside the ``with`` block."""
        with ExitStack() as stack:
            stack.callback(self._sqlite.close)
            for module, table in _PATCH_TARGETS:
                for name, function in self._build_recording_wrappers(table).items():
                    stack.enter_context(patch.object(module, name, function))
            yield

    def fetch_states(self, table: str) -> list[RowState]:
        """Return the rows recorded for ``table`` in insertion order, with their current transaction status."""
        written = [each for each in list(self._written.values()) if each.table == table]
        for id_, committed in self._sqlite.committed.copy().items():
            self._final[id_] = TransactionOutcome.COMMITTED if committed else TransactionOutcome.ROLLED_BACK
        for url in {each.database_url for each in written if each.database_url and each.id not in self._final}:
            self._refresh_outcomes(
                url, [each for each in written if each.database_url == url and each.id not in self._final]
            )
        return [RowState(each, self._final.get(each.id, TransactionOutcome.OPEN)) for each in written]

    def delete_committed_rows(self) -> None:
        """Delete the committed rows, so that they and their idempotency keys cannot affect later tests."""
        for table in (EVENTS, MAILS):
            # A test may have dropped its database by now.
            with suppress(psycopg.Error):
                states = self.fetch_states(table)
                ours = [
                    each for each, outcome in states if outcome is TransactionOutcome.COMMITTED and not each.repeats
                ]
                for url in {each.database_url for each in ours if each.database_url}:
                    _delete_rows(url, table, [each.id for each in ours if each.database_url == url])

    def _refresh_outcomes(self, database_url: str, written: list[RecordedRow]) -> None:
        with psycopg.connect(database_url, autocommit=True) as connection:
            found = connection.execute(
                "SELECT n, pg_xact_status(number::xid8) FROM unnest(%s::text[]) WITH ORDINALITY AS x(number, n)",
                [[each.transaction for each in written]],
            )
            for n, status in found:
                if status != TransactionOutcome.OPEN:
                    self._final[written[n - 1].id] = TransactionOutcome(status)

    def _build_recording_wrappers(self, table: str) -> dict[str, Callable[..., Any]]:
        def run(handle: Any, statements: Statements) -> list[UUID]:
            connection = _unwrap_connection(handle)
            if is_sqlite(connection) and not hasattr(connection, "run_sync"):
                return self._write_to_memory(connection, table, statements)
            ids = run_statements(handle, statements)
            if ids:
                self._record_rows(
                    table,
                    make_statement_runner(handle)(_build_select_by_ids(table, ids)),
                    ids,
                    _get_database_url(connection),
                )
            return ids

        async def run_async_(handle: Any, statements: Statements) -> list[UUID]:
            connection = await get_async_session_connection(handle) if _is_async_session(handle) else handle
            if is_sqlite(connection) and hasattr(connection, "run_sync"):
                return list(await connection.run_sync(self._write_to_memory, table, statements))
            ids = await run_statements_async(handle, statements)
            if ids:
                found = await run_statement_async(handle, _build_select_by_ids(table, ids))
                self._record_rows(
                    table, found, ids, _get_database_url(getattr(connection, "sync_connection", connection))
                )
            return ids

        return {"run_statements": run, "run_statements_async": run_async_}

    def _write_to_memory(self, connection: Any, table: str, statements: Statements) -> list[UUID]:
        # SQLite cannot run the statements, so take the validated rows from the arguments of their generator.
        requested = inspect.getgeneratorlocals(statements)["rows"]
        ids = self._sqlite.write(connection, EMAIL_MESSAGES if table == MAILS else OUTBOX_EVENTS, requested)
        for id_ in ids:
            self._written.setdefault(id_, RecordedRow(table, self._sqlite.rows[table][id_], "", "", repeats=False))
        return ids

    def _record_rows(self, table: str, found: Rows, ids: Iterable[UUID], database_url: str) -> None:
        read = {}
        for text, transaction in found:
            row = json.loads(text)
            read[UUID(row["id"])] = RecordedRow(
                table, row, transaction, database_url, repeats=row["id"] < self._start_id
            )
        for id_ in ids:
            if id_ in read:
                self._written.setdefault(id_, read[id_])


def _build_select_by_ids(table: str, ids: Iterable[UUID]) -> Statement:
    return Statement(_READ.format(table=table), {"ids": f"{{{','.join(map(str, ids))}}}"})


def _delete_rows(database_url: str, table: str, ids: list[UUID]) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        # Skip locked rows, so that a transaction left open does not block the next test.
        connection.execute(
            sql.SQL(
                "DELETE FROM {0} WHERE id IN (SELECT id FROM {0} WHERE id = ANY (%s) FOR UPDATE SKIP LOCKED)"
            ).format(sql.Identifier(table)),
            [ids],
        )


def _unwrap_connection(handle: Any) -> Any:
    """Return the connection behind a synchronous session or Django's proxy. Other objects are returned unchanged."""
    if hasattr(handle, "settings_dict"):
        with handle.cursor() as cursor:
            return cursor.db
    return get_session_connection(handle) if hasattr(handle, "get_bind") and not _is_async_session(handle) else handle


def _is_async_session(handle: Any) -> bool:
    return hasattr(handle, "get_bind") and inspect.iscoroutinefunction(handle.connection)


def _get_database_url(connection: Any) -> str:
    """Build a URL for opening another connection to the same database."""
    if is_asyncpg_connection(connection):
        address, login = connection._addr, connection._params  # noqa: SLF001 - no public equivalent
        host, port = address.rsplit("/.s.PGSQL.", 1) if isinstance(address, str) else address
        return _build_url(
            {"host": host, "port": port, "user": login.user, "password": login.password, "dbname": login.database}
        )
    if hasattr(connection, "settings_dict"):
        connection = connection.connection
    engine = getattr(connection, "engine", None)
    if engine is not None:
        driver = connection.connection.driver_connection
        if not hasattr(driver, "info"):
            url = engine.url
            given = {"host": url.host, "port": url.port, "user": url.username, "dbname": url.database}
            return _build_url(given | {"password": url.password})
        connection = driver
    info = connection.info
    parameters = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters
    known = {name: value for name, value in parameters.items() if name in _PARAMETERS}
    return _build_url(known | {"password": info.password})


def _build_url(parameters: dict[str, Any]) -> str:
    given = {name: value for name, value in parameters.items() if value}
    return f"postgresql://?{urlencode(given, quote_via=quote)}"
