"""Finds events that carry e-mail addresses, which other systems then keep."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.outbox.db.json import from_json

_LATEST: Final = 1000
_ADDRESS: Final = r"[\w.+-]@(?!\dx\.)[\w.-]+\.[A-Za-z]{2,}"
"""For PostgreSQL and Python. ``logo@2x.png`` is none."""


@dataclass(frozen=True, slots=True)
class TypeWithAddresses:
    """A version of a type, and where its data has an address."""

    type: str
    version: int
    place: str
    """Such as ``data.customer.email``."""
    event_id: UUID
    """An event that shows it."""


def types_with_addresses(connection: Connection[Any]) -> list[TypeWithAddresses]:
    """The types among the latest thousand events whose data carry e-mail addresses."""
    found = connection.execute(
        """SELECT DISTINCT ON (type, version) type, version, id, data FROM (
                SELECT id, type, version, data::text AS data FROM outbox_events ORDER BY id DESC LIMIT %s) latest
            WHERE data ~ %s ORDER BY type, version, id DESC""",
        [_LATEST, _ADDRESS],
    ).fetchall()
    return [
        TypeWithAddresses(type_, version, next(_places("data", from_json(data)), "data"), id_)
        for type_, version, id_, data in found
    ]


def _places(place: str, value: object) -> Iterator[str]:
    if isinstance(value, str):
        if re.search(_ADDRESS, value):
            yield place
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _places(f"{place}.{name}", item)
    elif isinstance(value, list):
        for item in value:
            yield from _places(f"{place}[]", item)
