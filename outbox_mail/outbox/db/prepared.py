"""Prepared statements behind PgBouncer, which can prepare them again on whichever server connection it picks.

A prepared statement keeps its plan, so it may run only under our planner settings. Otherwise, a plan that was made for
a small table would scan the whole table after it has grown. A pooler keeps no session settings, so they are set for
each transaction, and any statement that runs without them is not prepared.

psycopg's own prepared statements and pipelines stay unused, because they do not suit a shared server connection:

- It runs ``DEALLOCATE ALL`` after a rollback, which removes other clients' statements too, and with a libpq older than
  17 ``DEALLOCATE name``, which PgBouncer does not translate.
- All connections use the same names. If the pooler stopped translating them, one would run another's statement.
- A pipeline ends with a Flush message after its Sync, for which PgBouncer may reserve a server connection.
"""

import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psycopg
from psycopg import Connection, generators, sql
from psycopg.abc import Buffer, PQGen
from psycopg.pq import ExecStatus, Format, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult

from outbox_mail.outbox.db.qualifying_cursor import QualifyingCursor

if TYPE_CHECKING:
    from psycopg._queries import PostgresQuery

RETRY_SECONDS: Final = 600.0
"""The delay before prepared statements are tried again, after a failed probe or a rejected statement."""

_PROBE: Final = b"SELECT name FROM pg_prepared_statements WHERE statement = current_query()"
_PGBOUNCER_PREFIX: Final = b"PGBOUNCER_"
_MAX_STATEMENTS: Final = 100
"""The most that one connection prepares. It never removes one: PgBouncer evicts them from the servers by itself."""


class _Statement(NamedTuple):
    query: bytes
    types: tuple[int, ...] = ()
    parameters: Sequence[Buffer | None] | None = None
    formats: Sequence[Format] | None = None
    result_format: Format = Format.TEXT


_Names = dict[tuple[bytes, tuple[int, ...]], bytes]
"""The names of a connection's prepared statements, by query and parameter types."""


class PreparedStatementSupport:
    """Finds out whether a pooler supports prepared statements. All connections of a ``SessionFactory`` share it."""

    def __init__(self, connect: Callable[[], PoolerConnection], planner_settings: Mapping[str, str]) -> None:
        self._connect = connect
        self._is_confirmed = False
        self._retry_at = 0.0
        calls = [sql.SQL("set_config({}, {}, true)").format(name, value) for name, value in planner_settings.items()]
        self.settings_statement: Final = _Statement(b"SELECT " + sql.SQL(", ").join(calls).as_bytes(None))

    def enable_if_supported(self, connection: PoolerConnection) -> None:
        """Let a new connection prepare statements, if the pooler proves that it supports them."""
        if time.monotonic() < self._retry_at or not psycopg.capabilities.has_pipeline():
            return
        try:
            # Each connection is probed too, because it may have reached another pooler than the earlier ones.
            is_supported = (self._is_confirmed or self._probe_separately()) and _probe(connection)
        except psycopg.Error:
            # This pooler may reject every probe, which only the separate connection can survive.
            self._is_confirmed = False
            raise
        if is_supported:
            self._is_confirmed = True
            self._enable(connection)
        else:
            self.suspend()

    def suspend(self) -> None:
        """Keep new connections from preparing statements for ``RETRY_SECONDS``."""
        self._is_confirmed = False
        self._retry_at = time.monotonic() + RETRY_SECONDS

    def _enable(self, connection: PoolerConnection) -> None:
        connection.prepared_statements = self
        connection.cursor_factory = _PreparingCursor

    def _probe_separately(self) -> bool:
        """Probe on a short-lived connection, because RDS Proxy may pin the connection that does it until it closes."""
        try:
            with closing(self._connect()) as connection:
                if not _probe(connection):
                    return False
                self._enable(connection)
                return _is_cursor_working(connection)
        except Exception:  # noqa: BLE001 - a later psycopg may change the private methods that we use
            return False


class PoolerConnection(Connection[Any]):
    """A connection that can prepare statements through PgBouncer. By default, it behaves as any other."""

    def __init__(self, pgconn: PGconn) -> None:
        super().__init__(pgconn)
        self.prepared_statements: PreparedStatementSupport | None = None
        """Set while the connection prepares statements through a pooler."""
        self.statement_names: _Names = {}
        self.has_planner_settings = False
        """Whether the current transaction has set the planner settings."""


class _PreparingCursor(QualifyingCursor):
    """Prepares statements under the planner settings, and stops preparing if the server rejects one."""

    __slots__ = ()
    _conn: PoolerConnection

    # psycopg has no public hook between converting a query and sending it.
    def _maybe_prepare_gen(
        self, pgq: PostgresQuery, *, prepare: bool | None = None, binary: bool | None = None
    ) -> PQGen[None]:
        connection, support = self._conn, self._conn.prepared_statements
        if support is None or prepare is False or not self._can_prepare(pgq):
            yield from super()._maybe_prepare_gen(pgq, prepare=prepare, binary=binary)
            return

        result_format = self.format if binary is None else Format(binary)
        statements = [_Statement(pgq.query, pgq.types, pgq.params, pgq.formats, result_format)]
        if not connection.has_planner_settings:
            statements.insert(0, support.settings_statement)
        result = yield from _run_prepared(connection.pgconn, connection.statement_names, statements)

        if _is_prepared_statement_error(result):
            support.suspend()
            connection.prepared_statements = None
            if connection.pgconn.transaction_status == TransactionStatus.IDLE:
                # The statement had a transaction of its own, which was rolled back, so it is safe to repeat.
                yield from super()._maybe_prepare_gen(pgq, prepare=False, binary=binary)
                return
        self._check_results([result])
        self._set_results([result])

    def _can_prepare(self, pgq: PostgresQuery) -> bool:
        connection = self._conn
        # Text without parameters may hold several statements, or one that cannot run in a transaction.
        if not pgq.params or connection.pgconn.pipeline_status:
            return False
        if not connection.has_planner_settings and connection.pgconn.transaction_status != TransactionStatus.IDLE:
            return False
        names = connection.statement_names
        return (pgq.query, pgq.types) in names or len(names) < _MAX_STATEMENTS


@contextmanager
def begin_with_settings(connection: Connection[Any], settings: Mapping[str, str]) -> Iterator[None]:
    """Run a ``with`` block in a transaction. Starting it and applying the planner settings takes one round trip.

    The connection must not be in a transaction already. The block may use ``connection.transaction()``.
    """
    statements: list[sql.Composable] = [sql.SQL("BEGIN")]
    for name, value in settings.items():
        statements.append(sql.SQL("SET LOCAL {} = {}").format(sql.Identifier(name), value))
    try:
        connection.execute(sql.SQL("; ").join(statements), prepare=False)
        if isinstance(connection, PoolerConnection):
            connection.has_planner_settings = True
        yield
    except BaseException:
        # The connection may be broken, and the first error says why.
        with suppress(psycopg.Error):
            connection.rollback()
        raise
    else:
        connection.commit()
    finally:
        if isinstance(connection, PoolerConnection):
            connection.has_planner_settings = False


def _run_prepared(pgconn: PGconn, names: _Names, statements: Sequence[_Statement]) -> PQGen[PGresult]:
    """Run statements in one round trip and one transaction, and return the first error or else the last result.

    A statement that is not in ``names`` is prepared first, and added if nothing fails.
    """
    new_names: _Names = {}
    try:
        pgconn.enter_pipeline_mode()
        for query, types, parameters, formats, result_format in statements:
            name = names.get((query, types))
            if name is None:
                name = new_names[query, types] = f"outbox_mail_{secrets.token_hex(12)}".encode()
                pgconn.send_prepare(name, query, types)
            pgconn.send_query_prepared(name, parameters, formats, result_format)
        pgconn.pipeline_sync()
        yield from generators.send(pgconn)
        results = yield from _fetch_until_sync(pgconn)
        pgconn.exit_pipeline_mode()
    except BaseException:
        # The connection cannot leave pipeline mode while results are outstanding.
        pgconn.finish()
        raise
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            return result
    names.update(new_names)
    return results[-1]


def _fetch_until_sync(pgconn: PGconn) -> PQGen[list[PGresult]]:
    results: list[PGresult] = []
    while True:
        received = yield from generators.fetch_many(pgconn)
        if not received:
            raise psycopg.OperationalError("the database server closed the connection")
        results += received
        if results[-1].status == ExecStatus.PIPELINE_SYNC:
            return results[:-1]


def _probe(connection: PoolerConnection) -> bool:
    """Prepare a statement, and return whether the server knows it by a name that PgBouncer has given it."""
    our_names: _Names = {}
    try:
        # A transaction stays on one server connection, so the statement can be removed from it.
        connection.execute("BEGIN", prepare=False)
        result = connection.wait(_run_prepared(connection.pgconn, our_names, [_Statement(_PROBE)]))
        if result.status != ExecStatus.TUPLES_OK:
            raise psycopg.errors.error_from_result(result)
        server_names = [bytes(result.get_value(row, 0) or b"") for row in range(result.ntuples)]
        [our_name] = our_names.values()
        if our_name in server_names:
            connection.execute(b"DEALLOCATE " + our_name, prepare=False)
        connection.commit()
    except psycopg.Error:
        # A pooler discards a server connection that is abandoned in a transaction, and the statement with it.
        connection.close()
        raise
    return bool(server_names) and all(name.startswith(_PGBOUNCER_PREFIX) for name in server_names)


def _is_cursor_working(connection: PoolerConnection) -> bool:
    """Return whether ``_PreparingCursor`` runs prepared and unprepared statements with the installed psycopg."""
    for prepare in (None, False):
        if connection.execute("SELECT %s::int", [1], prepare=prepare).fetchall() != [(1,)]:
            return False
    return bool(connection.statement_names)


def _is_prepared_statement_error(result: PGresult) -> bool:
    """Return whether the pooler has stopped translating statement names, or has kept a statement across a migration."""
    if result.status != ExecStatus.FATAL_ERROR:
        return False
    error = psycopg.errors.error_from_result(result)
    if isinstance(error, psycopg.errors.InvalidSqlStatementName | psycopg.errors.DuplicatePreparedStatement):
        return True
    # "cached plan must not change result type", in any language.
    return error.diag.source_function == "RevalidateCachedQuery"
