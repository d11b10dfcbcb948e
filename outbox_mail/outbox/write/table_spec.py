"""Describes the columns that producers write to a channel's table."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

Row = dict[str, str]
"""Column values in PostgreSQL's text format (see ``text_encoding``). Omitted columns use the table's defaults.

The order of the keys determines the SQL text, and therefore which prepared statement the driver uses.
"""

_OPTION_COLUMNS: Final = {
    "id": "uuid",
    "priority": "smallint",
    "send_at": "timestamptz",
    "expires_at": "timestamptz",
    "tags": "text[]",
    "entity_type": "text",
    "entity_id": "text",
    "ordering_key": "text",
    "idempotency_key": "text",
    "trace_context": "jsonb",
}


class RequestIdentity(NamedTuple):
    """Defines when two requests with the same idempotency key are equivalent."""

    columns: tuple[str, ...]
    """The text or text[] columns to compare. The functions below receive their values in this order."""
    difference: Callable[[Sequence[Any], Sequence[Any]], str | None]
    """A function that compares two requests and returns the name of the differing field, or None if they match."""
    describe: Callable[[Sequence[Any]], str]
    """Describes a request for error messages, without personal data."""
    list_argument: str
    """The name of the bulk function's list argument, such as ``messages``."""


class TableSpec:
    """The name of a table and the types and defaults of the columns that producers write."""

    def __init__(
        self,
        name: str,
        columns: Mapping[str, str],
        *,
        defaults: Mapping[str, str],
        option_columns: Mapping[str, str] = _OPTION_COLUMNS,
        identity: RequestIdentity | None = None,
    ) -> None:
        """Describe the table that a channel's messages are inserted into.

        ``columns`` maps the channel-specific column names to SQL types, and ``defaults`` maps column names to their
        non-NULL defaults. ``identity`` defines how to compare requests with the same idempotency key. If it is None,
        such requests always count as duplicates.
        """
        self.name = name
        self.types: Final = {**option_columns, **columns}
        self.defaults: Final = {"tags": "{}", **defaults}
        self.identity: Final = identity
        self.json: Final = frozenset(column for column, kind in self.types.items() if kind in ("json", "jsonb"))
