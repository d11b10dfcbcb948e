"""Which PostgreSQL schema has the tables. Migrations work in it; everybody else finds it by the ``search_path``."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from outbox_mail.errors import MigrationError, UsageError

Ask = Callable[[str], Sequence[Any]]
"""Runs a query and returns the first column."""

_TABLE: Final = "outbox_turns"


def chosen(ask: Ask, wanted: str) -> str:
    """Where to work, as an identifier: in ``wanted``, else where the tables are, else empty.

    Raises ``MigrationError`` when the tables are in another schema than ``wanted``.
    """
    found = "".join(
        ask(
            f"""SELECT quote_ident(nspname) FROM pg_namespace
                WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{_TABLE}'))"""
        )
    )
    if not wanted:
        return found
    if found and found.strip('"') != wanted:
        raise MigrationError(
            f"database: the tables are in the schema {found} already, not in {wanted}. Leave OUTBOX_MAIL_SCHEMA out, "
            f"or move each of them first: ALTER TABLE … SET SCHEMA {wanted}"
        )
    return identifier(wanted)


def identifier(name: str) -> str:
    """A schema's ``name`` for SQL. Raises ``UsageError`` for one that not every setting and URL would take."""
    if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", name):
        raise UsageError("schema", f"{name[:70]!r} is no plain name", "Write small letters, digits and _")
    return f'"{name}"'


def path_to_set(ask: Ask, schema: str) -> str | None:
    """The statement after which all roles find the tables in ``schema``, an identifier; None when this one does."""
    if list(ask("SELECT to_regclass('email_messages') IS NOT NULL")) == [True]:
        return None
    database, path = ask("SELECT unnest(ARRAY[quote_ident(current_database()), current_setting('search_path')])")
    return f"ALTER DATABASE {database} SET search_path = {path}, {schema}"
