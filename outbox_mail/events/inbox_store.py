"""Queries on ``outbox_inbox``, which records processed events in each consumer's own database."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

lazy from sqlalchemy.dialects import postgresql
lazy from sqlalchemy.schema import CreateIndex, CreateTable

from outbox_mail.errors import InvalidRequestError, UsageError, is_missing_migration_error
from outbox_mail.outbox.write.drivers import (
    Rows,
    Statement,
    is_asyncpg_connection,
    make_statement_runner,
    run_statement_async,
)
from outbox_mail.outbox.write.sessions import get_session_connection
lazy from outbox_mail.events.tables import outbox_inbox

MISSING_TABLE_MESSAGE: Final = (
    "The table outbox_inbox does not exist: run the SQL that `outbox-mail events inbox` prints"
)

IS_RECORDED_SQL: Final = """
    SELECT EXISTS (SELECT FROM outbox_inbox
        WHERE consumer = %(consumer)s AND source = %(source)s AND event_id = %(event_id)s)"""

_RECORD: Final = """
    INSERT INTO outbox_inbox (consumer, source, event_id) VALUES (%(consumer)s, %(source)s, %(event_id)s)
    ON CONFLICT (consumer, source, event_id) DO UPDATE SET copies = outbox_inbox.copies + 1
    RETURNING copies"""
# A lookup by ctid is fast regardless of planner statistics, and the row lock keeps the ctid stable.
_REMOVE: Final = """
    WITH old AS MATERIALIZED (
        SELECT ctid FROM outbox_inbox
        WHERE received_at < now() - make_interval(secs => CAST(%(age_seconds)s AS float8))
        ORDER BY received_at LIMIT CAST(%(limit)s AS int) FOR UPDATE SKIP LOCKED),
    removed AS (DELETE FROM outbox_inbox WHERE ctid = ANY (ARRAY(SELECT ctid FROM old)) RETURNING 1)
    SELECT count(*) FROM removed"""
_FIND_ON_SEARCH_PATH: Final = Statement("SELECT to_regclass('outbox_inbox') IS NOT NULL", {}, uses_search_path=True)
_RETENTION_FACTOR: Final = 2
_DAY_SECONDS: Final = 86_400
_IDLE: Final = 0
"""The libpq transaction status of a session outside a transaction."""


def run_inbox_statement(handle: Any, statement: Statement) -> Rows:
    """Run a statement on the inbox on the connection's search path, or else on the one in the outbox's schema.

    A consumer may use another database than the outbox's, where it has created an inbox among its own tables.
    """
    run = make_statement_runner(handle)
    [(is_found,)] = run(_FIND_ON_SEARCH_PATH)
    return run(statement._replace(uses_search_path=is_found))


async def run_inbox_statement_async(handle: Any, statement: Statement) -> Rows:
    """Run a statement on the inbox of an async connection or session. See ``run_inbox_statement()``."""
    [(is_found,)] = await run_statement_async(handle, _FIND_ON_SEARCH_PATH)
    return await run_statement_async(handle, statement._replace(uses_search_path=is_found))


def record_event(handle: Any, consumer: str, source: str, event_id: str) -> bool:
    """Record the event for ``consumer`` in the transaction of ``handle``. Return False for a duplicate.

    ``handle`` accepts the same types as in ``emit``. Handle the event in the same transaction. ``consumer`` names the
    receiver and ``source`` the sender, and neither may ever change. ``event_id`` must be unique within the source.

    Blocks while another transaction records the same event. Raises ``InvalidRequestError`` if the handle is unsupported
    or in autocommit mode. Driver errors propagate.
    """
    # An unsupported handle is reported before its transaction is examined.
    make_statement_runner(handle)
    _require_transaction(handle)
    with _explain_missing_table():
        [(copies,)] = run_inbox_statement(handle, _build_insert_statement(consumer, source, event_id))
    return not copies


async def record_event_async(handle: Any, consumer: str, source: str, event_id: str) -> bool:
    """Record the event on an async connection or session. Return False for a duplicate. See ``record_event()``."""
    if callable(handle):
        # Calling SQLAlchemy's async_scoped_session returns the current task's session.
        handle = handle()
    if hasattr(handle, "run_sync"):
        first: bool = await handle.run_sync(record_event, consumer, source, event_id)
        return first
    _require_transaction(handle)
    with _explain_missing_table():
        [(copies,)] = await run_inbox_statement_async(handle, _build_insert_statement(consumer, source, event_id))
    return not copies


def delete_expired_entries(handle: Any, *, sender_keeps_days: float, limit: int) -> int:
    """Delete up to ``limit`` expired inbox rows, oldest first, and return the number deleted.

    Rows expire after twice the sender's retention period, so that events resent late are still detected as
    duplicates.
    """
    statement = build_inbox_cleanup_statement(sender_keeps_days=sender_keeps_days, limit=limit)
    [(deleted,)] = run_inbox_statement(handle, statement)
    return int(deleted)


def build_inbox_cleanup_statement(*, sender_keeps_days: float, limit: int) -> Statement:
    """Return the SQL statement that deletes up to ``limit`` expired inbox rows and counts them."""
    if sender_keeps_days <= 0 or limit < 1:
        raise UsageError(
            "sender_keeps_days, limit", "must be positive", "Pass a value greater than 0 for both arguments"
        )
    age_seconds = _RETENTION_FACTOR * sender_keeps_days * _DAY_SECONDS
    return Statement(_REMOVE, {"age_seconds": str(age_seconds), "limit": str(limit)})


def build_inbox_key_parameters(consumer: str, source: str, event_id: str) -> dict[str, str]:
    """Return the statement parameters that identify an inbox row."""
    return {"consumer": consumer, "source": source, "event_id": event_id}


def build_create_inbox_table_sql() -> str:
    """Return the SQL that creates the ``outbox_inbox`` table and its index if they do not exist."""
    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    texts = [str(CreateTable(outbox_inbox, if_not_exists=True).compile(dialect=dialect))]
    texts += [str(CreateIndex(index, if_not_exists=True).compile(dialect=dialect)) for index in outbox_inbox.indexes]
    return "".join(f"{text.strip()};\n" for text in texts)


def _build_insert_statement(consumer: str, source: str, event_id: str) -> Statement:
    return Statement(_RECORD, build_inbox_key_parameters(consumer, source, event_id))


def _require_transaction(handle: Any) -> None:
    """Raise ``InvalidRequestError`` if the connection is in autocommit mode.

    Without a transaction, an event would be lost if the process crashed after recording it but before handling it.
    """
    if hasattr(handle, "get_autocommit"):
        autocommit = handle.get_autocommit()  # Django connection
    elif is_asyncpg_connection(handle):
        autocommit = not handle.is_in_transaction()
    else:
        driver = _get_driver_connection(handle)
        info = getattr(driver, "info", None)
        # A psycopg connection may be in autocommit and have a block of ``transaction()`` open.
        autocommit = getattr(driver, "autocommit", False) and (info is None or info.transaction_status == _IDLE)
    if autocommit:
        raise InvalidRequestError(
            "handle",
            "must not be in autocommit mode",
            "Accept and handle the event in the same transaction",
        )


def _get_driver_connection(handle: Any) -> Any:
    """Return the DBAPI connection behind a SQLAlchemy session or connection. Other objects are returned unchanged."""
    if hasattr(handle, "get_bind"):
        handle = get_session_connection(handle)  # SQLAlchemy Session
    return handle.connection.dbapi_connection if hasattr(handle, "dialect") else handle


@contextmanager
def _explain_missing_table() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if is_missing_migration_error(error):
            error.add_note(f"{MISSING_TABLE_MESSAGE}, in the receiver's database")
        raise
