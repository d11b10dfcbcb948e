"""Inserts email rows in any state, without the validation of ``enqueue()``, and reads them back."""

from datetime import timedelta
from enum import Enum
from typing import Any
from uuid import UUID

import psycopg
from psycopg.sql import SQL, Composable, Identifier, Literal
from psycopg.types.json import Jsonb

from outbox_mail.constants import ORDERING_SEQUENCE
from outbox_mail.outbox.status import STATUS_TIMESTAMPS

Connection = psycopg.Connection[Any]


def insert_email(connection: Connection, status: str = "PENDING", **columns: Any) -> UUID:
    """Insert one email and return its id. See ``insert_emails()`` for the arguments."""
    [id_] = insert_emails(connection, 1, status, **columns)
    return id_


def insert_emails(
    connection: Connection,
    count: int,
    status: str | Composable = "PENDING",
    *,
    since: timedelta | Composable = timedelta(0),
    **columns: Any,
) -> list[UUID]:
    """Insert ``count`` emails with one statement, and return their ids in order.

    ``since`` is when the emails reached ``status``. Columns that the status or an ordering key requires are filled in.
    A ``timedelta`` is a time relative to now, and a ``dict`` is JSON. A ``psycopg.sql.SQL`` value is an expression,
    which may use ``status`` and the row number ``n``, starting at 1.
    """
    defaults: dict[str, Any] = {
        "to": ["ada@example.com"],
        "template": "NOTE",
        "status": SQL("status"),
        "claims": SQL("CASE status WHEN 'SENDING' THEN 1 ELSE 0 END"),
        "error_code": SQL("CASE status WHEN 'FAILED' THEN 'smtp_550' END"),
    }
    for each, column in STATUS_TIMESTAMPS.items():
        defaults[column] = SQL("CASE status WHEN {} THEN {} END").format(_to_sql(each), _to_sql(since))
    if columns.get("ordering_key") is not None:
        defaults["ordering_seq"] = SQL("nextval({})").format(ORDERING_SEQUENCE)
    values = defaults | columns
    statement = SQL(
        """INSERT INTO email_messages ({names}) SELECT {values}
            FROM (SELECT n, ({status})::text AS status FROM generate_series(1, {count}) n) series RETURNING id"""
    ).format(
        names=SQL(", ").join(map(Identifier, values)),
        values=SQL(", ").join(map(_to_sql, values.values())),
        status=_to_sql(status),
        count=count,
    )
    return [id_ for (id_,) in connection.execute(statement)]


def _to_sql(value: object) -> Composable:
    match value:
        case Composable():
            return value
        case timedelta():
            return SQL("now() + make_interval(secs => {})").format(value.total_seconds())
        case dict():
            return Literal(Jsonb(value))
        case Enum():
            return Literal(value.value)
        case _:
            return Literal(value)


def read_statuses(connection: Connection) -> dict[UUID, str]:
    """Return each email's status, or its error code if it has failed."""
    sql = "SELECT id, CASE status WHEN 'FAILED' THEN error_code ELSE status END FROM email_messages"
    return dict(connection.execute(sql).fetchall())
