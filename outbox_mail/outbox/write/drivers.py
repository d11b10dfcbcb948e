"""Runs statements on the producer's connection, in its current transaction, for each supported driver.

This module never opens, commits, flushes or closes a connection or session.
"""

import re
import sys
import weakref
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from outbox_mail.config.database_schema import read_schema
from outbox_mail.errors import InvalidRequestError, is_missing_migration_error
from outbox_mail.outbox.db.qualified_names import add_schema
from outbox_mail.outbox.db.schema_location import OUTBOX_SCHEMAS_SQL, probed_schemas, record_probe
from outbox_mail.outbox.write.sessions import get_async_session_connection, get_session_connection

if TYPE_CHECKING:
    # Producers that use SQLAlchemy have already imported it. Workers save 14 MB by not importing it.
    from sqlalchemy import Connection, TextClause

Rows = Sequence[Sequence[Any]]


class Statement(NamedTuple):
    """A SQL statement with ``%(name)s`` placeholders, and its parameters."""

    sql: str
    parameters: dict[str, str]
    returns_rows: bool = True
    uses_search_path: bool = False
    """Whether its tables are looked up on the connection's search path instead of in the outbox's schema."""


class CopyStatement(NamedTuple):
    """A COPY FROM STDIN statement and its data. Check ``can_copy`` before using it."""

    sql: str
    data: Iterable[bytes]


StatementRunner = Callable[[Statement | CopyStatement], Rows]

_PROBE: Final = Statement(OUTBOX_SCHEMAS_SQL, {})
_PARAMETER: Final = re.compile(r"%\((\w+)\)s")


def make_statement_runner(handle: Any) -> StatementRunner:
    """Return a function that runs SQL statements on ``handle``, a synchronous connection or session.

    Raises ``InvalidRequestError`` if ``handle`` has an unsupported type or is not connected to PostgreSQL.
    """
    if _isinstance_if_imported(handle, "sqlalchemy.orm", "Session", "scoped_session"):
        handle = get_session_connection(handle)
    run = _make_driver_runner(handle)

    def run_in_schema(statement: Statement | CopyStatement) -> Rows:
        if _uses_search_path(statement):
            return run(statement)
        schema = locate_schema_on(handle)
        try:
            return run(_add_schema(statement, schema))
        except Exception as error:
            _forget_schemas_if_missing(error)
            raise

    return run_in_schema


def locate_schema_on(connection: Any) -> str:
    """Return the schema to name on an application's synchronous connection, or "" if the search path decides.

    Without ``OUTBOX_MAIL_SCHEMA``, a process probes each database until it has seen an outbox there.
    """
    if named := read_schema():
        return named
    database = _identify_database(connection)
    schema = probed_schemas.get(database)
    if schema is not None:
        return schema
    if hasattr(connection, "settings_dict"):
        # On Django's own cursor, assertNumQueries() would count the probe in whichever test runs first.
        with connection.cursor() as cursor, connection.wrap_database_errors:
            rows = _execute(cursor.cursor, _PROBE)
    else:
        rows = _make_driver_runner(connection)(_PROBE)
    return record_probe(database, [row[0] for row in rows])


async def _locate_schema_async(connection: Any) -> str:
    if named := read_schema():
        return named
    database = _identify_database(connection)
    schema = probed_schemas.get(database)
    if schema is not None:
        return schema
    return record_probe(database, [row[0] for row in await _run_on_async_driver(connection, _PROBE)])


def _identify_database(connection: Any) -> Hashable:
    """Return a value that differs between databases, even those of the same name, without a query."""
    if (pgconn := getattr(connection, "pgconn", None)) is not None:  # psycopg
        return pgconn.host, pgconn.port, pgconn.db
    if (dialect := getattr(connection, "dialect", None)) is not None:
        # Each SQLAlchemy engine has its own. The URL may be empty, as it is with ``creator``.
        return weakref.ref(dialect)
    if (settings := getattr(connection, "settings_dict", None)) is not None:  # Django
        return connection.alias, settings["HOST"], settings["PORT"], settings["NAME"]
    if _isinstance_if_imported(connection, "psycopg2.extensions", "connection"):
        return connection.info.host, connection.info.port, connection.info.dbname
    # asyncpg has no public attributes for this.
    return str(getattr(connection, "_addr", None)), getattr(getattr(connection, "_params", None), "database", None)


def _forget_schemas_if_missing(error: Exception) -> None:
    """Make the next call probe again if the outbox may have been moved, or its database replaced."""
    if is_missing_migration_error(error):
        probed_schemas.clear()


def _add_schema(statement: Statement | CopyStatement, schema: str) -> Statement | CopyStatement:
    # Every enqueue() passes here, and _replace() takes twice as long.
    return tuple.__new__(type(statement), (add_schema(statement.sql, schema), *statement[1:]))


def _uses_search_path(statement: Statement | CopyStatement) -> bool:
    return isinstance(statement, Statement) and statement.uses_search_path


def _make_driver_runner(handle: Any) -> StatementRunner:
    if _isinstance_if_imported(handle, "sqlalchemy", "Connection"):
        return _make_sqlalchemy_runner(handle)
    if _isinstance_if_imported(handle, "psycopg", "Connection"):
        return lambda statement: _run_on_psycopg(handle, statement)
    if _isinstance_if_imported(handle, "psycopg2.extensions", "connection"):
        return _make_cursor_runner(lambda: handle.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor))
    if hasattr(handle, "vendor") and hasattr(handle, "settings_dict") and hasattr(handle, "cursor"):
        # A Django connection; its class depends on the database's backend.
        _require_postgresql(handle, str(handle.vendor))
        return _make_cursor_runner(handle.cursor)
    if (
        _isinstance_if_imported(handle, "psycopg", "AsyncConnection")
        or is_asyncpg_connection(handle)
        or _isinstance_if_imported(
            handle, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session", "AsyncConnection"
        )
    ):
        raise _make_unsupported_connection_error(
            handle, "For an asynchronous connection or session, await the async variant, such as aenqueue"
        )
    raise _make_unsupported_connection_error(
        handle, "Pass your application's SQLAlchemy Session or Connection, or its psycopg or Django connection"
    )


async def run_statement_async(handle: Any, statement: Statement | CopyStatement) -> Rows:
    """Run a statement on ``handle``, an asynchronous connection or session, and return the result rows.

    Raises ``InvalidRequestError`` if ``handle`` has an unsupported type.
    """
    if _isinstance_if_imported(handle, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session"):
        connection = await get_async_session_connection(handle)
        _require_postgresql(handle, connection.dialect.name)
        handle = connection
    if not _uses_search_path(statement):
        statement = _add_schema(statement, await _locate_schema_async(handle))
    try:
        return await _run_on_async_driver(handle, statement)
    except Exception as error:
        _forget_schemas_if_missing(error)
        raise


async def _run_on_async_driver(handle: Any, statement: Statement | CopyStatement) -> Rows:
    if isinstance(statement, CopyStatement):
        async with handle.cursor() as cursor, cursor.copy(statement.sql) as copy:
            for data in statement.data:
                await copy.write(data)
        return ()
    if is_asyncpg_connection(handle):
        sql, names = _number_parameters(statement.sql)
        return [tuple(row) for row in await handle.fetch(sql, *[statement.parameters[name] for name in names])]
    if _isinstance_if_imported(handle, "psycopg", "AsyncConnection"):
        async with _open_psycopg_cursor(handle, "AsyncCursor") as cursor:
            await cursor.execute(statement.sql, statement.parameters)
            return await cursor.fetchall() if statement.returns_rows else ()
    if not _isinstance_if_imported(handle, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        raise _make_unsupported_connection_error(
            handle,
            "Pass a SQLAlchemy AsyncSession or AsyncConnection, a psycopg AsyncConnection or an asyncpg Connection",
        )
    _require_postgresql(handle, handle.dialect.name)
    result = await handle.execute(_make_text_clause(statement.sql), statement.parameters)
    return result.all() if statement.returns_rows else ()


def can_copy(handle: Any, *, needs_transaction: bool = False) -> bool:
    """Return whether a connection or session supports COPY, which requires psycopg 3 outside pipeline mode.

    If ``needs_transaction`` is true, an autocommit connection qualifies only while it has an open transaction.
    """
    if _isinstance_if_imported(handle, "sqlalchemy.orm", "Session", "scoped_session"):
        handle = get_session_connection(handle)
    if _isinstance_if_imported(handle, "sqlalchemy", "Connection"):
        if handle.dialect.is_async:
            return False  # Inside run_sync(), only SQLAlchemy can wait for the driver.
        handle = handle.connection.driver_connection
    if not _isinstance_if_imported(handle, "psycopg", "Connection", "AsyncConnection"):
        return False
    pq = sys.modules["psycopg.pq"]
    if needs_transaction and handle.autocommit and handle.pgconn.transaction_status != pq.TransactionStatus.INTRANS:
        return False
    return bool(handle.pgconn.pipeline_status == pq.PipelineStatus.OFF)


def is_autocommit_pipeline(handle: Any) -> bool:
    """Return whether ``handle`` is a psycopg connection in both autocommit and pipeline mode.

    Its statements may share an implicit transaction, in which PostgreSQL rejects savepoints.
    """
    if hasattr(handle, "settings_dict"):
        handle = getattr(handle, "connection", None)  # Django's psycopg connection.
    return (
        _isinstance_if_imported(handle, "psycopg", "Connection", "AsyncConnection")
        and handle.autocommit
        and handle.pgconn.pipeline_status != sys.modules["psycopg.pq"].PipelineStatus.OFF
    )


def is_asyncpg_connection(handle: object) -> bool:
    """Return whether ``handle`` is an asyncpg connection, including one acquired from a pool."""
    return _isinstance_if_imported(handle, "asyncpg", "Connection")


def _isinstance_if_imported(handle: object, module: str, *names: str) -> bool:
    """Return whether ``handle`` is an instance of one of the named classes, without importing ``module``."""
    found = sys.modules.get(module)
    for name in names:  # noqa: SIM110 - a generator would triple the cost, which each enqueue() pays several times
        if isinstance(handle, getattr(found, name, ())):
            return True
    return False


def _make_unsupported_connection_error(handle: object, advice: str) -> InvalidRequestError:
    if _isinstance_if_imported(handle, "asyncpg", "Pool"):
        advice = "A pool has no transaction. Pass the connection from pool.acquire() on which your transaction runs"
    return InvalidRequestError(
        "handle", f"cannot use {type(handle).__module__}.{type(handle).__qualname__} as the database connection", advice
    )


def _require_postgresql(handle: object, dialect: str) -> None:
    if dialect != "postgresql":
        hint = ". In a test, use the `outbox` pytest fixture" if dialect == "sqlite" else ""
        raise _make_unsupported_connection_error(handle, f"Pass a connection to PostgreSQL, not {dialect}{hint}")


def _make_sqlalchemy_runner(connection: Connection) -> StatementRunner:
    _require_postgresql(connection, connection.dialect.name)

    def run(statement: Statement | CopyStatement) -> Rows:
        if isinstance(statement, CopyStatement):
            if not connection.in_transaction():
                # SQLAlchemy does not see a driver-level COPY, so its commit would otherwise do nothing.
                connection.begin()
            return _run_on_psycopg(connection.connection.driver_connection, statement)
        if connection.dialect.paramstyle == "pyformat":
            # The SQL is already in the driver's format. This skips compilation but still fires SQLAlchemy's events.
            result = connection.exec_driver_sql(statement.sql, statement.parameters)
        else:
            result = connection.execute(_make_text_clause(statement.sql), statement.parameters)
        return result.all() if statement.returns_rows else ()

    return run


@lru_cache(maxsize=256)
def _make_text_clause(sql: str) -> TextClause:
    # All parameters are strings, and asyncpg needs explicit casts to accept them.
    clause: TextClause = sys.modules["sqlalchemy"].text(_PARAMETER.sub(r"CAST(:\1 AS text)", sql))
    return clause


@lru_cache(maxsize=256)
def _number_parameters(sql: str) -> tuple[str, tuple[str, ...]]:
    """Return the SQL with asyncpg's numbered placeholders, and the parameter names in that order."""
    names = tuple(dict.fromkeys(_PARAMETER.findall(sql)))
    # The cast also keeps the application's JSON codecs from encoding a value twice.
    return _PARAMETER.sub(lambda match: f"CAST(${names.index(match[1]) + 1} AS text)", sql), names


def _run_on_psycopg(connection: Any, statement: Statement | CopyStatement) -> Rows:
    with _open_psycopg_cursor(connection, "Cursor") as cursor:
        if isinstance(statement, CopyStatement):
            with cursor.copy(statement.sql) as copy:
                for data in statement.data:
                    copy.write(data)
            return ()
        return _execute(cursor, statement)


def _open_psycopg_cursor(connection: Any, class_name: str) -> Any:
    """Open a cursor that returns tuples and accepts named placeholders, however the connection is configured."""
    as_tuples = sys.modules["psycopg.rows"].tuple_row
    cursor = connection.cursor(row_factory=as_tuples)
    if _isinstance_if_imported(cursor, "psycopg", "RawCursor", "AsyncRawCursor"):
        return getattr(sys.modules["psycopg"], class_name)(connection, row_factory=as_tuples)
    return cursor


def _make_cursor_runner(open_cursor: Callable[[], Any]) -> StatementRunner:
    def run(statement: Statement | CopyStatement) -> Rows:
        if isinstance(statement, CopyStatement):
            raise TypeError("This connection does not support COPY. Use INSERT when can_copy() returns False")
        with open_cursor() as cursor:
            return _execute(cursor, statement)

    return run


def _execute(cursor: Any, statement: Statement) -> Rows:
    cursor.execute(statement.sql, statement.parameters)
    return list(cursor.fetchall()) if statement.returns_rows else ()
