"""List the templates, providers, tags and other names that messages use, to check a name that an operator typed."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.pagination import BY_STATUS
from outbox_mail.operations.messages.search import list_error_codes
from outbox_mail.operations.row_loading import open_dict_cursor
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_RECENT_MESSAGES: Final = 10_000
_PENDING_MESSAGES_PER_INDEX: Final = 10_000
ERROR_CODE: Final = "error code"
"""Pass this as the ``scope`` argument of ``list_recent_attribute_values()`` to list error codes."""


def list_recent_attribute_values(connection: Connection[Any], scope: str, outbox: Outbox = MAIL) -> list[str]:
    """Return the distinct templates, providers, tags or other values that recent messages have used.

    ``scope`` names the attribute to list. The commonest 1,000 values of the newest 10,000 messages are returned.
    """
    names = _build_attribute_array_sql(scope, outbox)
    if names is None:
        return []
    if scope == ERROR_CODE and outbox is MAIL:
        # The newest FAILED emails may all be cancelled ones.
        with open_dict_cursor(connection) as cursor:
            return list_error_codes(cursor)
    newest = "ORDER BY id DESC"  # Ids are time-ordered.
    if scope == ERROR_CODE:
        newest = f"WHERE status = '{Status.FAILED}' ORDER BY failed_at DESC"
    return _list_commonest_values(connection, f"SELECT {names} FROM {outbox.table} {newest} LIMIT {_RECENT_MESSAGES}")


def list_pending_attribute_values(connection: Connection[Any], scope: str, outbox: Outbox) -> list[str]:
    """Return the commonest 1,000 values of an attribute in a bounded sample of the PENDING messages of any age."""
    names = _build_attribute_array_sql(scope, outbox)
    if names is None:
        return []
    sample = " UNION ALL ".join(
        f"(SELECT {names} {source} LIMIT {_PENDING_MESSAGES_PER_INDEX})" for source in _list_pending_sources_sql(outbox)
    )
    return _list_commonest_values(connection, sample)


def has_pending_attribute_value(connection: Connection[Any], scope: str, value: str, outbox: Outbox) -> bool:
    """Return whether a PENDING message has the value. This may read the whole queue, so set a statement timeout."""
    names = _build_attribute_array_sql(scope, outbox)
    if names is None:
        return False
    matches = " UNION ALL ".join(
        f"SELECT 1 {source} AND %(value)s = ANY ({names})" for source in _list_pending_sources_sql(outbox)
    )
    return connection.execute(f"{matches} LIMIT 1", {"value": value}).fetchone() is not None


def _build_attribute_array_sql(scope: str, outbox: Outbox) -> str | None:
    """Return SQL for the array of a message's values in ``scope``, or None if messages have no such attribute."""
    if scope == HoldScope.TAG:
        return "tags"
    columns = {
        outbox.kind: outbox.kind,
        HoldScope.ORDERING_KEY: "ordering_key",
        HoldScope.PROVIDER: outbox.provider_column,
        HoldScope.ACCOUNT: "account",
        ERROR_CODE: "error_code",
    }
    if scope not in columns:
        return None
    return f"ARRAY[{columns[scope]}]"


def _list_pending_sources_sql(outbox: Outbox) -> list[str]:
    """Return the FROM and WHERE clauses for each partial index of PENDING messages."""
    return [
        f"FROM {outbox.table} m WHERE m.status = '{Status.PENDING}' AND {condition}"
        for condition in BY_STATUS[Status.PENDING].branches
    ]


def _list_commonest_values(connection: Connection[Any], sample_sql: str) -> list[str]:
    rows = connection.execute(
        f"""SELECT name FROM ({sample_sql}) sample (names), unnest(sample.names) name WHERE name IS NOT NULL
            GROUP BY name ORDER BY count(*) DESC, name LIMIT 1000"""
    )
    return [name for (name,) in rows]
