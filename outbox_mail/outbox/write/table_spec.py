"""What the core must know of a channel's table to write its rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

Row = dict[str, str]
"""The columns that a message gives, each as the text that PostgreSQL reads; the table's defaults stand for all others.

``values`` makes the texts. The order of the columns decides the text of the statement, which the driver prepares.
"""

_STEERING: Final = {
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


class Identity(NamedTuple):
    """What makes a request the same one when its idempotency key comes back."""

    columns: tuple[str, ...]
    """Of type text or text[]; the functions get their values in this order."""
    difference: Callable[[Sequence[Any], Sequence[Any]], str | None]
    """What the second asks for and the first, which is there, does not do (``recipient``); None: it does it all."""
    words: Callable[[Sequence[Any]], str]
    """The request for people, without personal data."""
    listed: str
    """The argument that has many of them: ``messages``."""


class WrittenTable:
    """A table with the core's steering columns, and which columns of its own a producer writes."""

    def __init__(
        self,
        name: str,
        own: Mapping[str, str],
        *,
        defaults: Mapping[str, str],
        steering: Mapping[str, str] = _STEERING,
        identity: Identity | None = None,
    ) -> None:
        """``own``: types by column. ``defaults``: the text of the table's default where that is not NULL.

        Without an ``identity``, a request with a key that is there already is the same one, whatever it asks for.
        """
        self.name = name
        self.types: Final = {**steering, **own}
        self.defaults: Final = {"tags": "{}", **defaults}
        self.identity: Final = identity
        self.json: Final = frozenset(column for column, kind in self.types.items() if kind in ("json", "jsonb"))
