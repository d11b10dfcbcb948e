"""Find an email address in every column that can contain one."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.feedback.matching import is_table_unused
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import list_address_variants
from outbox_mail.outbox.db.connections import extend_timeout
from outbox_mail.outbox.db.timeouts import set_transaction_parameters

_SHARED: Final = ("entity_id", "ordering_key", "trace_context", "error_message", "provider_message_id", "outcomes")
_EMAIL: Final = (
    *("to", "cc", "bcc", "sender", "reply_to", "headers", "parameters", "attachments"),
    *("tags", "idempotency_key", "entity_type", *_SHARED),
)

FEEDBACK_COLUMNS: Final[Mapping[str, tuple[str, ...]]] = {
    "email_feedback": ("recipient", "provider_message_id", "code", "detail"),
    "email_suppressions": ("address",),
}
"""The searched columns of the optional tables. The first column of each table identifies the data subject."""

SEARCHED_COLUMNS: Final[Mapping[str, tuple[str, ...]]] = {
    MAIL.table: _EMAIL,
    MAIL.archive: _EMAIL,
    MAIL.attempts: ("error_message",),
    "email_search": ("words",),
    **FEEDBACK_COLUMNS,
    "outbox_events": ("entity_id", "idempotency_key", "trace_context", "data"),
    EVENTS.table: (*_SHARED, "history"),
    EVENTS.archive: (*_SHARED, "history"),
    EVENTS.attempts: ("error_message",),
    "outbox_event_entities": ("entity_id",),
    "outbox_event_remote_ids": ("entity_id", "remote_id"),
    MAIL.holds: ("value", "reason"),
    EVENTS.holds: ("value", "reason"),
}
"""The columns from which erasure removes an address, by table."""

IMMUTABLE_COLUMNS: Final[Mapping[str, tuple[str, ...]]] = {
    "outbox_journal": ("reason", "about"),
    "email_template_versions": ("reason",),
    "email_template_activations": ("reason",),
    "email_files_to_remove": ("storage_ref",),
    "outbox_event_routes": ("backfill_cursor",),
}
"""The columns that the console role cannot rewrite, or that a background job still needs. Matches are reported."""

_OWNER_ID_SQL: Final = {
    MAIL.table: "t.id",
    MAIL.archive: "t.id",
    MAIL.attempts: "t.message_id",
    "email_search": "t.message_id",
    "outbox_events": "t.id",
    EVENTS.table: "t.event_id",
    EVENTS.archive: "t.event_id",
    EVENTS.attempts: f"(SELECT d.event_id FROM {EVENTS.table} d WHERE d.id = t.message_id)",
    "outbox_event_remote_ids": "t.id",
}

# These boundaries stop ada@example.com from matching other addresses, such as mary-ada@example.com or
# ada@example.com.tr. In JSON text, an escape sequence such as \n is a boundary although it ends in a letter.
_START: Final = r"(?:(?<![[:alnum:]_])(?<![[:alnum:]_][.+'-])|(?<=\\[nrt])|(?<=%[0-9a-f]{2})|(?<=\\u00[0-7][0-9a-f]))"
# The letter of such an escape sequence is not the first letter of an address.
_NOT_IN_ESCAPE: Final = r"(?:(?<![^\\]\\)|(?![bfnrtu]))"
_END: Final = r"(?![[:alnum:]]|[[:alnum:]-]*\.[[:alnum:]])"


class Mention(NamedTuple):
    """A row that contains an address."""

    table: str
    id: UUID | None
    """The id of the email, event or remote id that the row belongs to, or None for other rows."""
    columns: list[str]


def build_address_patterns(address: str) -> dict[str, str]:
    """Return the query parameters for ``build_match_sql()``, which are PostgreSQL regular expressions.

    ``whole`` matches the address as a word, ``suffix`` at the end of a word, and ``part`` anywhere. They also match
    its JSON and URL encodings. Raises ``UsageError`` if ``address`` is only a domain or a fragment.
    """
    spellings = [text for text in list_address_variants(address) if re.fullmatch(r".+@[^@\0]+", text)]
    if not spellings:
        raise UsageError("address", "is not a full address", "Enter a full address, such as ada@example.com")
    escaped = sorted({re.escape(form) for text in spellings for form in (text, json.dumps(text)[1:-1])})
    part = "|".join(escaped).replace("@", "(?:@|%40)").replace(r"\+", r"(?:\+|%2b)")
    return {"part": part, "whole": f"{_START}{_NOT_IN_ESCAPE}(?:{part}){_END}", "suffix": f"(?:{part}){_END}"}


def build_match_sql(column: str) -> str:
    """Return a SQL condition that is true if the column of the table ``t`` contains the address."""
    # The simple pattern is much faster, so it is tried first.
    return f"""CASE WHEN t."{column}"::text ~* %(part)s THEN t."{column}"::text ~* %(whole)s ELSE false END"""


@contextmanager
def begin_unlimited_transaction(connection: Connection[Any]) -> Iterator[None]:
    """Run the block in a transaction without a statement timeout, so that it can scan whole tables."""
    with extend_timeout(connection), connection.transaction():
        set_transaction_parameters(connection, {"statement_timeout": "0"})
        yield


def find_mentions(connection: Connection[Any], address: str) -> list[Mention]:
    """Return every row that contains ``address``. This reads all messages and events, without locking them."""
    patterns = build_address_patterns(address)
    found: list[Mention] = []
    for table, columns in {**SEARCHED_COLUMNS, **IMMUTABLE_COLUMNS}.items():
        if table in FEEDBACK_COLUMNS and is_table_unused(connection, table):
            continue
        matches = ", ".join(_build_column_match_sql(table, column) for column in columns)
        text = ", ".join(f't."{column}"' for column in columns)
        with begin_unlimited_transaction(connection):
            rows = connection.execute(
                f"""SELECT {_OWNER_ID_SQL.get(table, "NULL")}, ARRAY[{matches}] FROM {table} t
                    WHERE concat_ws(' ', {text}) ~* %(part)s ORDER BY 1""",
                patterns,
            ).fetchall()
        found += [
            Mention(table, id_, [column for column, matched in zip(columns, flags, strict=True) if matched])
            for id_, flags in rows
            if any(flags)
        ]
    return found


def _build_column_match_sql(table: str, column: str) -> str:
    # The index also holds fragments of addresses, so an entry counts only if its message no longer exists.
    if table == "email_search":
        return f"""{build_match_sql(column)}
            AND NOT EXISTS (SELECT FROM {MAIL.table} m WHERE m.id = t.message_id)
            AND NOT EXISTS (SELECT FROM {MAIL.archive} m WHERE m.id = t.message_id)"""
    return build_match_sql(column)
