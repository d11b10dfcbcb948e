"""The table ``outbox_inbox``: what each consumer has seen, in the database where its work is done."""

from __future__ import annotations

from typing import Any, Final

from outbox_mail.errors import InvalidRequestError, UsageError, is_not_migrated
from outbox_mail.outbox.write.drivers import Rows, Statement, for_writing, run_async, runner

CREATE_IT: Final = "The table outbox_inbox is not there: run the SQL that `outbox-mail events inbox` prints"

IS_RECORDED_SQL: Final = """
    SELECT EXISTS (SELECT FROM outbox_inbox
        WHERE consumer = %(consumer)s AND source = %(source)s AND event_id = %(event_id)s)"""

_RECORD: Final = """
    INSERT INTO outbox_inbox (consumer, source, event_id) VALUES (%(consumer)s, %(source)s, %(event_id)s)
    ON CONFLICT (consumer, source, event_id) DO UPDATE SET copies = outbox_inbox.copies + 1
    RETURNING copies"""
# Whatever the planner knows of the table, it finds a row by its ctid at once, and the lock keeps that as it is.
_REMOVE: Final = """
    WITH old AS MATERIALIZED (
        SELECT ctid FROM outbox_inbox
        WHERE received_at < now() - make_interval(secs => CAST(%(age_seconds)s AS float8))
        ORDER BY received_at LIMIT CAST(%(limit)s AS int) FOR UPDATE SKIP LOCKED),
    removed AS (DELETE FROM outbox_inbox WHERE ctid = ANY (ARRAY(SELECT ctid FROM old)) RETURNING 1)
    SELECT count(*) FROM removed"""
_KEPT_TIMES: Final = 2
_DAY_SECONDS: Final = 86_400
_IDLE: Final = 0
"""libpq's word for a session that is in no transaction."""


def record(handle: Any, consumer: str, source: str, event_id: str) -> bool:
    """Write down that ``consumer`` has the event, in the transaction of ``handle``; False: it had it before.

    Waits while another transaction does the same. Raises ``InvalidRequestError`` for a handle that can't be used, or is
    in autocommit. The driver's errors pass through.
    """
    run = runner(handle)
    _require_transaction(handle)
    try:
        return _is_first(run(_recorded(consumer, source, event_id)))
    except Exception as error:
        _explain(error)
        raise


async def record_async(handle: Any, consumer: str, source: str, event_id: str) -> bool:
    """``record`` on an asynchronous handle."""
    if callable(handle):
        # SQLAlchemy's async_scoped_session gives the session of this task.
        handle = handle()
    if hasattr(handle, "run_sync"):
        first: bool = await handle.run_sync(record, consumer, source, event_id)
        return first
    _require_transaction(handle)
    try:
        return _is_first(await run_async(handle, _recorded(consumer, source, event_id)))
    except Exception as error:
        _explain(error)
        raise


def remove_old(handle: Any, *, sender_keeps_days: float, limit: int) -> int:
    """Forget the ``limit`` events that any consumer received first, if they are old enough; returns how many went.

    That is after twice the time for which the sender keeps an event once it is done with it: what was received on the
    first day may be given up late, and sent again by hand at the very last.
    """
    return int(runner(handle)(build_removal(sender_keeps_days=sender_keeps_days, limit=limit))[0][0])


def build_removal(*, sender_keeps_days: float, limit: int) -> Statement:
    """Return the statement that ``remove_old`` runs."""
    if sender_keeps_days <= 0 or limit < 1:
        raise UsageError("sender_keeps_days, limit", "one of them is not above 0", "Pass days, and rows for one batch")
    age_seconds = _KEPT_TIMES * sender_keeps_days * _DAY_SECONDS
    return Statement(_REMOVE, {"age_seconds": str(age_seconds), "limit": str(limit)})


def bind_key(consumer: str, source: str, event_id: str) -> dict[str, str]:
    """Return the statement parameters that identify an inbox row."""
    return {"consumer": consumer, "source": source, "event_id": event_id}


def table_sql() -> str:
    """The statements that create the table and its index where they are not there yet."""
    # Producers and receivers need neither.
    from sqlalchemy.dialects import postgresql  # noqa: PLC0415
    from sqlalchemy.schema import CreateIndex, CreateTable  # noqa: PLC0415

    from outbox_mail.events.tables import outbox_inbox  # noqa: PLC0415

    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    texts = [str(CreateTable(outbox_inbox, if_not_exists=True).compile(dialect=dialect))]
    texts += [str(CreateIndex(index, if_not_exists=True).compile(dialect=dialect)) for index in outbox_inbox.indexes]
    return "".join(f"{text.strip()};\n" for text in texts)


def _recorded(consumer: str, source: str, event_id: str) -> Statement:
    return Statement(_RECORD, bind_key(consumer, source, event_id))


def _is_first(rows: Rows) -> bool:
    return bool(rows[0][0] == 0)


def _require_transaction(handle: Any) -> None:
    """In autocommit the event counts as seen before its work is done, and a crash between the two would lose it."""
    if hasattr(handle, "get_autocommit"):
        alone = handle.get_autocommit()  # Django's
    else:
        driver = _driver_connection(handle)
        info = getattr(driver, "info", None)
        # A psycopg connection may be in autocommit and have a block of ``transaction()`` open.
        alone = driver.autocommit and (info is None or info.transaction_status == _IDLE)
    if alone:
        raise InvalidRequestError(
            "handle", "it is in autocommit", "Open a transaction that holds the event's work, too, and pass it in there"
        )


def _driver_connection(handle: Any) -> Any:
    """The driver's connection below SQLAlchemy's; a driver's own one is that itself."""
    if hasattr(handle, "get_bind"):
        handle = handle.connection(bind_arguments=for_writing())  # a Session's
    return handle.connection.dbapi_connection if hasattr(handle, "dialect") else handle


def _explain(error: Exception) -> None:
    if is_not_migrated(error):
        error.add_note(f"{CREATE_IT}, in the database that this was written to")
