"""Writes down what the code under test asks of the outbox, and knows what became of its transactions."""

from __future__ import annotations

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
from outbox_mail.outbox.write import rows
from outbox_mail.outbox.write.drivers import Rows, Statement, make_runner, run_async
from outbox_mail.outbox.write.statements import Statements, run_statements, run_statements_async
from outbox_mail.settings import Settings, load_settings

MAILS: Final = "email_messages"
EVENTS: Final = "outbox_events"
_PLACES: Final[tuple[tuple[ModuleType, str], ...]] = ((rows, MAILS), (emission, EVENTS))
"""Where the functions that producers call write their rows, and into which table."""

# As text, because drivers read JSON, arrays and numbers in different ways. A row has the lower half of its
# transaction's number. A savepoint has a number of its own, so one that is rolled back takes its rows along.
_READ: Final = """
    SELECT row_to_json(m)::text,
        ((pg_snapshot_xmax(pg_current_snapshot())::text::bigint >> 32 << 32) + m.xmin::text::bigint)::text
    FROM {table} m WHERE id = ANY (CAST(%(ids)s AS uuid[]))"""
_PARAMETERS: Final = frozenset(
    ("host", "hostaddr", "port", "user", "dbname", "options", "sslmode", "sslrootcert", "sslcert", "sslkey")
)


class Outcome(StrEnum):
    """What became of the transaction, or the savepoint, in which a row was written."""

    COMMITTED = "committed"
    OPEN = "in progress"
    ROLLED_BACK = "aborted"


@dataclass(frozen=True, slots=True)
class Written:
    """A row as it was when it was written."""

    table: str
    row: dict[str, Any]
    transaction: str
    database_url: str
    repeats: bool
    """Nothing was written: this row of an earlier test has the idempotency key."""

    @property
    def id(self) -> UUID:
        """The row's."""
        return UUID(self.row["id"])

    def settings(self, given: Mapping[str, Any]) -> Settings:
        """``given``, over those of the environment, and what lets no mail out of the test."""
        ours = {"database_url": self.database_url, "provider_url": "memory:", "providers": ""}
        return load_settings(**{**given, **ours})


class Look(NamedTuple):
    """A row, and what became of it so far."""

    written: Written
    outcome: Outcome


class Record:
    """All rows that this process writes by ``enqueue``, ``emit`` and their like while ``recording``."""

    def __init__(self) -> None:
        self._began = str(uuid7())
        """Ids grow with time: a smaller one is of an earlier test."""
        self._written: Final[dict[UUID, Written]] = {}
        self._final: Final[dict[UUID, Outcome]] = {}

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Write down what is written within the block."""
        with ExitStack() as stack:
            for module, table in _PLACES:
                for name, function in self._functions(table).items():
                    stack.enter_context(patch.object(module, name, function))
            yield

    def look(self, table: str) -> list[Look]:
        """What was written into ``table``, in the order of asking, with what became of it by now."""
        written = [each for each in list(self._written.values()) if each.table == table]
        for url in {each.database_url for each in written if each.id not in self._final}:
            self._ask(url, [each for each in written if each.database_url == url and each.id not in self._final])
        return [Look(each, self._final.get(each.id, Outcome.OPEN)) for each in written]

    def remove_committed(self) -> None:
        """Delete what was committed, so that no later test meets it or its idempotency keys."""
        for table in (EVENTS, MAILS):
            # A test may have dropped its database by now.
            with suppress(psycopg.Error):
                looks = self.look(table)
                ours = [each for each, outcome in looks if outcome is Outcome.COMMITTED and not each.repeats]
                for url in {each.database_url for each in ours}:
                    _delete(url, table, [each.id for each in ours if each.database_url == url])

    def _ask(self, database_url: str, written: list[Written]) -> None:
        with psycopg.connect(database_url, autocommit=True) as connection:
            found = connection.execute(
                "SELECT n, pg_xact_status(number::xid8) FROM unnest(%s::text[]) WITH ORDINALITY AS x(number, n)",
                [[each.transaction for each in written]],
            )
            for n, status in found:
                if status != Outcome.OPEN:
                    self._final[written[n - 1].id] = Outcome(status)

    def _functions(self, table: str) -> dict[str, Callable[..., Any]]:
        def run(handle: Any, statements: Statements) -> list[UUID]:
            ids = run_statements(handle, statements)
            if ids:
                self._add(table, make_runner(handle)(_reading(table, ids)), ids, _database_url(_connection(handle)))
            return ids

        async def run_async_(handle: Any, statements: Statements) -> list[UUID]:
            ids = await run_statements_async(handle, statements)
            if ids:
                found = await run_async(handle, _reading(table, ids))
                self._add(table, found, ids, _database_url(await _async_connection(handle)))
            return ids

        return {"run_statements": run, "run_statements_async": run_async_}

    def _add(self, table: str, found: Rows, ids: Iterable[UUID], database_url: str) -> None:
        read = {}
        for text, transaction in found:
            row = json.loads(text)
            read[UUID(row["id"])] = Written(table, row, transaction, database_url, repeats=row["id"] < self._began)
        for id_ in ids:
            if id_ in read:
                self._written.setdefault(id_, read[id_])


def _reading(table: str, ids: Iterable[UUID]) -> Statement:
    return Statement(_READ.format(table=table), {"ids": f"{{{','.join(map(str, ids))}}}"})


def _delete(database_url: str, table: str, ids: list[UUID]) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        # Whoever holds a row at the end of a test must not keep the next one waiting.
        connection.execute(
            sql.SQL(
                "DELETE FROM {0} WHERE id IN (SELECT id FROM {0} WHERE id = ANY (%s) FOR UPDATE SKIP LOCKED)"
            ).format(sql.Identifier(table)),
            [ids],
        )


def _connection(handle: Any) -> Any:
    """The connection beneath a synchronous handle: SQLAlchemy's own, or the driver's."""
    if hasattr(handle, "settings_dict"):
        return handle.connection
    if hasattr(handle, "info") and hasattr(handle, "cursor"):
        return handle
    return handle if hasattr(handle, "engine") else handle.connection()


async def _async_connection(handle: Any) -> Any:
    if hasattr(handle, "pgconn"):
        return handle
    return (handle if hasattr(handle, "sync_connection") else await handle.connection()).sync_connection


def _database_url(connection: Any) -> str:
    """Where a connection leads, for one more to the same database."""
    engine = getattr(connection, "engine", None)
    if engine is not None:
        driver = connection.connection.driver_connection
        if not hasattr(driver, "info"):
            url = engine.url
            given = {"host": url.host, "port": url.port, "user": url.username, "dbname": url.database}
            return _url(given | {"password": url.password})
        connection = driver
    info = connection.info
    parameters = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters
    known = {name: value for name, value in parameters.items() if name in _PARAMETERS}
    return _url(known | {"password": info.password})


def _url(parameters: dict[str, Any]) -> str:
    given = {name: value for name, value in parameters.items() if value}
    return f"postgresql://?{urlencode(given, quote_via=quote)}"
