"""Emails that the CLI tests act on and display."""

from typing import Any
from uuid import UUID

import psycopg
from psycopg.sql import SQL

from tests.support.emails import insert_emails

Connection = psycopg.Connection[Any]


LONG_ADDRESS = "accounts.payable.department@a-very-long-subsidiary-name.example.com"
CJK = "注文確認のお知らせ" * 30


def insert_failed(
    connection: Connection, number: int, code: str = "parameter_missing", template: str = "ORDER"
) -> list[UUID]:
    """Insert FAILED messages and return their ids, oldest first."""
    moment = SQL("now() + make_interval(secs => n - 1)")
    columns = {"to": ["ayse@example.com"], "template": template, "error_code": code, "error_message": "x"}
    return insert_emails(connection, number, "FAILED", since=moment, created_at=moment, **columns)


def count_by_status(connection: Connection, status: str) -> int:
    [(found,)] = connection.execute("SELECT count(*) FROM email_messages WHERE status = %s", [status]).fetchall()
    return int(found)
