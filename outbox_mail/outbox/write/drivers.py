"""Runs one statement on whatever connection a producer has, on that connection and in its transaction.

Nothing here opens, commits, flushes or closes anything.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from outbox_mail.errors import InvalidRequestError

if TYPE_CHECKING:
    # Who passes a handle of its has loaded it. Workers never do, and are 14 MB smaller without.
    from sqlalchemy import Connection, TextClause, Update

Rows = Sequence[Sequence[Any]]


class Statement(NamedTuple):
    """One statement and its parameters, which it writes as ``%(name)s``. ``answers``: it has rows to fetch."""

    sql: str
    parameters: dict[str, str]
    answers: bool = True


class Copy(NamedTuple):
    """A COPY FROM STDIN and what to send. Only for handles that ``can_copy``."""

    sql: str
    data: Iterable[bytes]


Run = Callable[[Statement | Copy], Rows]

_PARAMETER: Final = re.compile(r"%\((\w+)\)s")


def runner(handle: Any) -> Run:
    """How to run a statement on a synchronous ``handle``.

    Raises ``InvalidRequestError`` for the field ``handle`` when it is none of the supported kinds, or not PostgreSQL.
    """
    if _is(handle, "sqlalchemy", "Connection"):
        return _on_sqlalchemy(handle)
    if _is(handle, "sqlalchemy.orm", "Session", "scoped_session"):
        # connection() begins the session's transaction if need be, and flushes nothing: half-made objects stay so.
        return _on_sqlalchemy(handle.connection(bind_arguments=for_writing()))
    if _is(handle, "psycopg", "Connection"):
        return lambda statement: _on_psycopg(handle, statement)
    if _is(handle, "psycopg2.extensions", "connection"):
        return _by_cursors(lambda: handle.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor))
    if hasattr(handle, "vendor") and hasattr(handle, "settings_dict") and hasattr(handle, "cursor"):
        # A Django connection; its class depends on the database's backend.
        _require_postgresql(handle, str(handle.vendor))
        return _by_cursors(handle.cursor)
    if _is(handle, "psycopg", "AsyncConnection") or _is(
        handle, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session", "AsyncConnection"
    ):
        raise _wrong(handle, "It is asynchronous: await the function with an 'a' before its name, such as aenqueue")
    raise _wrong(
        handle, "Pass what your own writes use: a SQLAlchemy Session or Connection, a psycopg or Django connection"
    )


async def run_async(handle: Any, statement: Statement | Copy) -> Rows:
    """Run the statement on an asynchronous ``handle``; errors as in ``runner``."""
    if isinstance(statement, Copy):
        async with handle.cursor() as cursor, cursor.copy(statement.sql) as copy:
            for data in statement.data:
                await copy.write(data)
        return ()
    if _is(handle, "psycopg", "AsyncConnection"):
        async with _psycopg_cursor(handle, "AsyncCursor") as cursor:
            await cursor.execute(statement.sql, statement.parameters)
            return await cursor.fetchall() if statement.answers else ()
    if _is(handle, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session"):
        connection = await handle.connection(bind_arguments=for_writing())
    elif _is(handle, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        connection = handle
    else:
        raise _wrong(handle, "Pass a SQLAlchemy AsyncSession or AsyncConnection or a psycopg AsyncConnection")
    _require_postgresql(handle, connection.dialect.name)
    result = await connection.execute(_clause(statement.sql), statement.parameters)
    return result.all() if statement.answers else ()


def can_copy(handle: Any, *, after_others: bool = False) -> bool:
    """Whether COPY can run on ``handle``'s own connection, in its transaction: on psycopg's, outside a pipeline.

    ``after_others``: it must be the transaction of the statements before it, too, and in autocommit there is none.
    """
    if _is(handle, "sqlalchemy.orm", "Session", "scoped_session"):
        handle = handle.connection(bind_arguments=for_writing())
    if _is(handle, "sqlalchemy", "Connection"):
        handle = handle.connection.driver_connection
    if not _is(handle, "psycopg", "Connection", "AsyncConnection"):
        return False
    pq = sys.modules["psycopg.pq"]
    if after_others and handle.autocommit and handle.pgconn.transaction_status != pq.TransactionStatus.INTRANS:
        return False
    return bool(handle.pgconn.pipeline_status == pq.PipelineStatus.OFF)


def for_writing() -> dict[str, Any]:
    """What a session with several engines is asked by: one that reads from a copy writes elsewhere."""
    return {"clause": _a_write()}


@cache
def _a_write() -> Update:
    sqlalchemy = sys.modules["sqlalchemy"]
    write: Update = sqlalchemy.update(sqlalchemy.table("outbox"))
    return write


def _is(handle: object, module: str, *names: str) -> bool:
    """Whether it is of one of these classes; it can't be of a class that nobody imported."""
    found = sys.modules.get(module)
    return found is not None and any(isinstance(handle, getattr(found, name, ())) for name in names)


def _wrong(handle: object, advice: str) -> InvalidRequestError:
    return InvalidRequestError("handle", f"{type(handle).__module__}.{type(handle).__qualname__} can't be used", advice)


def _require_postgresql(handle: object, dialect: str) -> None:
    if dialect != "postgresql":
        raise _wrong(handle, f"It is connected to {dialect}; the outbox lives in PostgreSQL")


def _on_sqlalchemy(connection: Connection) -> Run:
    _require_postgresql(connection, connection.dialect.name)

    def run(statement: Statement | Copy) -> Rows:
        if isinstance(statement, Copy):
            if not connection.in_transaction():
                # SQLAlchemy does not see the driver's own COPY: without this its commit would do nothing.
                connection.begin()
            return _on_psycopg(connection.connection.driver_connection, statement)
        if connection.dialect.paramstyle == "pyformat":
            # The statement is the driver's own already: SQLAlchemy's events see it, and nothing is compiled.
            result = connection.exec_driver_sql(statement.sql, statement.parameters)
        else:
            result = connection.execute(_clause(statement.sql), statement.parameters)
        return result.all() if statement.answers else ()

    return run


@lru_cache(maxsize=256)
def _clause(sql: str) -> TextClause:
    # All parameters are texts, which a driver with types of its own (asyncpg) must be told.
    clause: TextClause = sys.modules["sqlalchemy"].text(_PARAMETER.sub(r"CAST(:\1 AS text)", sql))
    return clause


def _on_psycopg(connection: Any, statement: Statement | Copy) -> Rows:
    with _psycopg_cursor(connection, "Cursor") as cursor:
        if isinstance(statement, Copy):
            with cursor.copy(statement.sql) as copy:
                for data in statement.data:
                    copy.write(data)
            return ()
        return _executed(cursor, statement)


def _psycopg_cursor(connection: Any, plain: str) -> Any:
    """The producer's own row factory must not decide what we read, nor a raw cursor how parameters are written."""
    as_tuples = sys.modules["psycopg.rows"].tuple_row
    cursor = connection.cursor(row_factory=as_tuples)
    if _is(cursor, "psycopg", "RawCursor", "AsyncRawCursor"):
        return getattr(sys.modules["psycopg"], plain)(connection, row_factory=as_tuples)
    return cursor


def _by_cursors(open_cursor: Callable[[], Any]) -> Run:
    def run(statement: Statement | Copy) -> Rows:
        if isinstance(statement, Copy):
            raise TypeError("can_copy was not asked")
        with open_cursor() as cursor:
            return _executed(cursor, statement)

    return run


def _executed(cursor: Any, statement: Statement) -> Rows:
    cursor.execute(statement.sql, statement.parameters)
    return list(cursor.fetchall()) if statement.answers else ()
