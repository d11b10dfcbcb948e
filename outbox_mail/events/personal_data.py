"""Finds events whose data contains email addresses, which would spread personal data to the receiving systems."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.outbox.db.json import from_json
from outbox_mail.outbox.records import RECIPIENT_EVENT_TYPES

_SAMPLE_SIZE: Final = 1000
_SCANNED_CHARS: Final = 65_536
"""The length of data that is searched in each event. Searching 1,000 events of 1 MB would exceed doctor's timeout."""
_ADDRESS: Final = r"[\w.+-]@(?!\dx\.)[\w.-]+\.[A-Za-z]{2,}"
"""An email address pattern for both PostgreSQL and Python. It does not match file names such as ``logo@2x.png``."""


@dataclass(frozen=True, slots=True)
class EventTypeWithEmailAddresses:
    """An event type and version whose data contains an email address."""

    type: str
    version: int
    address_path: str
    """The path to the address, such as ``data.customer.email``."""
    event_id: UUID
    """The id of an example event."""


def find_event_types_with_email_addresses(connection: Connection[Any]) -> list[EventTypeWithEmailAddresses]:
    """Return the event types whose data contains email addresses, based on the latest 1,000 events."""
    found = connection.execute(
        """SELECT type, version, id, data::text FROM (
                SELECT DISTINCT ON (type, version) type, version, id, data FROM (
                    SELECT id, type, version, data FROM outbox_events ORDER BY id DESC LIMIT %s) latest
                WHERE left(data::text, %s) ~ %s AND type <> ALL (%s) ORDER BY type, version, id DESC) examples
            ORDER BY type, version""",
        [_SAMPLE_SIZE, _SCANNED_CHARS, _ADDRESS, list(RECIPIENT_EVENT_TYPES)],
    ).fetchall()
    return [
        EventTypeWithEmailAddresses(
            type_, version, next(_find_email_address_paths("data", from_json(data)), "data"), id_
        )
        for type_, version, id_, data in found
    ]


def _find_email_address_paths(place: str, value: object) -> Iterator[str]:
    if isinstance(value, str):
        if re.search(_ADDRESS, value):
            yield place
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _find_email_address_paths(f"{place}.{name}", item)
    elif isinstance(value, list):
        for item in value:
            yield from _find_email_address_paths(f"{place}[]", item)
