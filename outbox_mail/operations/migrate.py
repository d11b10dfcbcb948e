"""Brings a database's tables to this version. Safe to start twice at once, and to start again after any failure."""

from __future__ import annotations

import configparser
import io
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psycopg
from alembic import command
from alembic.config import Config
from alembic.util import CommandError
from psycopg.conninfo import make_conninfo
from psycopg.pq import PGconn, Ping
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from outbox_mail.errors import MigrationError, UsageError
from outbox_mail.operations.formatting import ago
from outbox_mail.operations.schema.revisions import Revision, after, enter, migrations_folder
from outbox_mail.operations.schema.search_path import Ask, identifier
from outbox_mail.operations.schema.version import read_versions
from outbox_mail.outbox.db.connections import LOOK_SECONDS, BoundedConnection, open_session
from outbox_mail.outbox.db.locks import AdvisoryLock

LOCK_TIMEOUT_SECONDS: Final = 5.0
WAIT_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.1
_CONNECT_SECONDS: Final = 10
# An index of a huge table may take hours.
_ANSWER_SECONDS: Final = 21_600.0

Tell = Callable[[str], None]

KEEP_OUT: Final = """\
Your own Alembic does not know these tables: its autogenerate would drop them, with the mail that waits. In its env.py:
    from outbox_mail.alembic import include_name
    context.configure(..., include_name=include_name)"""
"""What to say where ``alembic_to_warn`` is true."""

_AHEAD: Final = {
    "held_ahead ON email_messages (hold_id, priority, due_at) WHERE hold_id IS NOT NULL": "0003",
    "created_ahead ON email_messages (created_at, id)": "0005",
    "errors_ahead ON email_messages (error_code, created_at) WHERE error_code IS NOT NULL": "0005",
}
"""Indexes of a table in use, and the migration that puts each in its place."""

_WAITED_FOR: Final = """
    SELECT b.pid, coalesce(nullif(a.application_name, ''), a.usename, 'a prepared transaction'),
        extract(epoch FROM now() - a.xact_start)::float8
    FROM unnest(pg_blocking_pids(%s)) b (pid) LEFT JOIN pg_stat_activity a ON a.pid = b.pid"""


def _tell_nobody(_said: str) -> None:
    pass


def migrate(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: Tell = _tell_nobody,
) -> list[Revision]:
    """Run what is not yet run, all in one transaction, and return it, oldest first; empty when all was done already.

    New tables go to ``schema``, which is made if need be; by default to the first one of the ``search_path``.

    An advisory lock lets one migrate at a time: a second one waits up to ``wait_seconds`` and then finds nothing to do.
    A change that must wait for a table's lock for longer than ``lock_timeout_seconds`` is given up, so that it never
    stops the producers' INSERTs that would queue behind it. An index of a table in use is built beforehand: that keeps
    nobody from writing, takes as long as reading the table, and waits for all transactions that were open: for each up
    to ``wait_seconds``. ``on_wait`` is told for whom, every ten seconds.

    Raises ``MigrationError`` when it gives up, may not make the tables, or finds a database that a newer version
    migrated; ``psycopg.OperationalError`` when it can't be reached.
    """
    with _transaction(database_url, on_wait) as connection:
        _set_lock_timeout(connection, wait_seconds)
        _take_turn(connection, wait_seconds, on_wait)
        done = enter(connection, schema)
        waiting = after(done)
        if waiting:
            if schema and not connection.exec_driver_sql("SELECT current_schema()").scalar():
                connection.exec_driver_sql(f"CREATE SCHEMA {identifier(schema)}")
            _set_lock_timeout(connection, lock_timeout_seconds)
            missing = {revision.id for revision in waiting}
            ahead = [] if "0001" in missing else [index for index, version in _AHEAD.items() if version in missing]
            if ahead:
                # A statement with parameters keeps its snapshot until the next one, and the index would wait for it.
                path = connection.exec_driver_sql("SHOW search_path").scalar()
                _build_ahead(database_url, ahead, str(path), wait_seconds, on_wait)
            with _giving_up(
                f"database: a table stayed locked by others for over {lock_timeout_seconds:g} s; nothing was changed. "
                "Run this again at a quieter time, or end the long transaction (outbox-mail doctor names it)"
            ):
                if done:
                    # Where a team's own Alembic made the tables from their metadata, no version is written.
                    command.stamp(_config(connection), done)
                command.upgrade(_config(connection), "head")
        return waiting


def pending(database_url: str, *, schema: str = "") -> list[Revision]:
    """What ``migrate`` would run now. Changes nothing, takes no lock. Raises as ``migrate`` does."""
    with _transaction(database_url) as connection:
        return after(enter(connection, schema))


def pending_on(connection: psycopg.Connection[Any]) -> list[Revision]:
    """``pending``, asked on a psycopg connection. Raises ``MigrationError`` for a database of a newer version."""
    return after(read_versions(asking(connection)))


def asking(connection: psycopg.Connection[Any]) -> Ask:
    """What ``revisions`` asks by."""
    return lambda query: [row[0] for row in connection.execute(query.encode()).fetchall()]


def alembic_to_warn(database_url: str, folder: Path, *, ran: bool) -> bool:
    """Whether a team's own Alembic may be about to drop the outbox's tables.

    It is known by its ``alembic.ini`` in ``folder``, and may drop them until its ``env.py`` names ``outbox_mail``.
    Elsewhere, as in production, it is known by its table ``alembic_version``, which counts when migrations ``ran``.
    """
    # Flask-Migrate has it beside env.py.
    for found in (folder / "alembic.ini", folder / "migrations/alembic.ini"):
        if found.is_file():
            return not _names_outbox_mail(found, folder / "pyproject.toml")
    if not ran:
        return False
    with _transaction(database_url) as connection:
        return connection.exec_driver_sql("SELECT to_regclass('alembic_version')").scalar() is not None


def _names_outbox_mail(settings: Path, pyproject: Path) -> bool:
    with suppress(OSError, ValueError, configparser.Error, CommandError):
        scripts = Config(settings, toml_file=pyproject).get_alembic_option("script_location") or settings.parent
        return b"outbox_mail" in (Path(scripts) / "env.py").read_bytes()
    return False


def migration_sql(schema: str = "") -> str:
    """The migrations as SQL for an empty database, for people who run it by hand. Needs no database."""
    output = io.StringIO()
    if schema:
        name = identifier(schema)
        output.write(f"CREATE SCHEMA IF NOT EXISTS {name};\n\nSET search_path = {name};\n\n")
    command.upgrade(_config(output=output), "head", sql=True)
    return output.getvalue()


def _config(connection: Connection | None = None, *, output: io.StringIO | None = None) -> Config:
    # Alembic reads % in options as interpolation.
    config = Config(output_buffer=output)
    config.set_main_option("script_location", str(migrations_folder()).replace("%", "%%"))
    config.attributes["connection"] = connection
    return config


def _take_turn(connection: Connection, wait_seconds: float, on_wait: Tell) -> None:
    give_up_at = time.monotonic() + wait_seconds
    tell_at = time.monotonic() + LOOK_SECONDS
    # Asked again and again: who waits inside a statement has a snapshot, for whose end an index that is being built
    # concurrently would wait in turn.
    while not connection.exec_driver_sql(f"SELECT pg_try_advisory_xact_lock({AdvisoryLock.MIGRATION})").scalar():
        if time.monotonic() > give_up_at:
            raise MigrationError(
                f"database: another migration has been running for over {wait_seconds:g} s. See whether it hangs "
                "(pg_stat_activity), then run this again"
            )
        if time.monotonic() > tell_at:
            on_wait("waits for another migration, which runs just now")
            tell_at += LOOK_SECONDS
        time.sleep(_POLL_SECONDS)


def _build_ahead(
    database_url: str, indexes: Sequence[str], search_path: str, wait_seconds: float, on_wait: Tell
) -> None:
    """Build these of ``_AHEAD``, while producers go on writing.

    On a connection of its own, since it can't be done in a transaction. What a run that was cut off left is replaced.
    Raises ``MigrationError`` when somebody's transaction does not end in time, or a time limit ends it that others have
    set for the session.
    """
    with _open(database_url, on_wait, autocommit=True) as connection:
        # The server keeps to this limit even if nobody waits for the index any more.
        connection.execute(
            "SELECT set_config('search_path', %s, false), set_config('lock_timeout', %s, false)",
            [search_path, _milliseconds(wait_seconds)],
        )
        try:
            for index in indexes:
                name = f"email_messages_{index.split()[0]}"
                connection.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {name}".encode())
                connection.execute(f"CREATE INDEX CONCURRENTLY email_messages_{index}".encode())
        except psycopg.errors.LockNotAvailable as error:
            raise MigrationError(
                f"database: an index can't be built while a transaction stays open that is older, and one did for over "
                f"{wait_seconds:g} s; no table was changed. Run this again when it has ended, or end it (outbox-mail "
                "doctor names it)"
            ) from error
        except psycopg.errors.QueryCanceled as error:
            raise MigrationError(
                "database: a time limit of the role or the database ended the building of an index; no table was "
                "changed. Run this again without it: PGOPTIONS='-c statement_timeout=0'"
            ) from error


def _tell_waits(database_url: str, connection: psycopg.Connection[Any], on_wait: Tell) -> None:
    """Tell for whom the server makes ``connection`` wait. Raises ``psycopg.OperationalError`` where it is silent."""
    if PGconn.ping(make_conninfo(database_url, connect_timeout=_CONNECT_SECONDS).encode()) == Ping.NO_RESPONSE:
        connection.close()
        raise psycopg.OperationalError("the server has stopped answering")
    # It may have no room for one more.
    with (
        suppress(psycopg.Error),
        open_session(database_url, part="migrate", connect_seconds=_CONNECT_SECONDS, answer_seconds=5) as other,
    ):
        for pid, name, seconds in other.execute(_WAITED_FOR, [connection.info.backend_pid]):
            since = "" if seconds is None else f", whose transaction began {ago(seconds)} ago"
            on_wait(f"waits for process {pid} of the database ({name}){since}")


def _set_lock_timeout(connection: Connection, seconds: float) -> None:
    connection.execute(text("SELECT set_config('lock_timeout', :ms, true)"), {"ms": _milliseconds(seconds)})


def _milliseconds(seconds: float) -> str:
    if not 0 < seconds < 86_400:
        raise UsageError("lock timeout", "must be above 0 and below 86400 seconds", "0 would wait for ever")
    return str(math.ceil(seconds * 1000))


def _open(database_url: str, on_wait: Tell, *, autocommit: bool) -> BoundedConnection:
    connection = open_session(
        database_url, part="migrate", connect_seconds=_CONNECT_SECONDS, answer_seconds=_ANSWER_SECONDS
    )
    connection.autocommit = autocommit
    connection.look = lambda: _tell_waits(database_url, connection, on_wait)
    return connection


@contextmanager
def _transaction(database_url: str, on_wait: Tell = _tell_nobody) -> Iterator[Connection]:
    """A transaction through SQLAlchemy, with the driver's own errors instead of SQLAlchemy's wrapping of them.

    The URL goes to libpq as it is, so that all of its options work (sslmode, several hosts, service files).
    """
    engine = create_engine(
        "postgresql+psycopg://",
        creator=lambda: _open(database_url, on_wait, autocommit=False),
        # In any other the snapshot would stay, and an index that is built meanwhile would wait for its end.
        isolation_level="READ COMMITTED",
        poolclass=NullPool,
    )
    try:
        with engine.begin() as connection:
            # Changing a large table takes its time, and this session waits while another builds an index.
            connection.exec_driver_sql(
                "SELECT set_config(name, '0', true) FROM pg_settings"
                " WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout')"
            )
            yield connection
    except DBAPIError as error:
        if isinstance(error.orig, psycopg.errors.InsufficientPrivilege):
            raise MigrationError(
                f"database: {str(error.orig).strip()}. Run this as the owner of the tables. Where there are none yet, "
                "the owner of the database gives the right to make them: GRANT CREATE ON SCHEMA public TO …"
            ) from error
        raise error.orig or error from None
    finally:
        engine.dispose()


@contextmanager
def _giving_up(message: str) -> Iterator[None]:
    """Says ``message`` when the lock timeout is over."""
    try:
        yield
    except DBAPIError as error:
        if not isinstance(error.orig, psycopg.errors.LockNotAvailable):
            raise
        raise MigrationError(message) from None
