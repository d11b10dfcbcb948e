"""A person's data: everything that the outbox knows of an address, to hand out or to erase."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import spellings
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.formatting import dated, one_line_json
from outbox_mail.operations.messages import queries
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.operations.messages.sent_content import TemplatesOf, as_sent
from outbox_mail.operations.privacy import erasure
from outbox_mail.operations.privacy.erase_events import forget
from outbox_mail.operations.privacy.leftover_files import count_left, files_not_stored
from outbox_mail.operations.row_loading import dict_cursor
from outbox_mail.outbox import audit_log
from outbox_mail.settings import Settings

_RECIPIENTS: Final = ("to", "cc", "bcc")


@dataclass(frozen=True, slots=True)
class Receipt:
    """What was erased, without a word of whom: it may be kept. ``number`` stands in the journal, too."""

    number: str
    erased_at: datetime
    messages: int
    events: int
    left: Mapping[UUID, str]
    """Messages that stay, and why."""
    events_left: int
    """Events that still wait for a destination."""
    files_left: int = 0
    """Attachment files that stay, since the outbox did not store them: see ``files_left.advice``."""


def find(connection: Connection[Any], address: str, entity: tuple[str, str] | None = None) -> list[UUID]:
    """The ids of all messages for a person, the archived ones, too, and of those that belong to ``entity``."""
    found = set(erasure.find(connection, Filter(recipient=address)))
    if entity is not None:
        found |= set(erasure.find(connection, Filter(entity=entity)))
    return sorted(found)


def export(
    connection: Connection[Any],
    address: str,
    ids: Sequence[UUID],
    settings: Settings,
    *,
    entity: tuple[str, str] | None = None,
    hidden: Callable[[str], Collection[str] | None] = lambda _template: None,
) -> dict[str, Any]:
    """What the outbox knows of a person, as JSON: each message with its text, and the events of ``entity``.

    Other recipients are counted and not named: their addresses are theirs. ``hidden`` names the parameters of a
    template that stay hidden, such as codes; None hides all.
    """
    known = set(spellings(address))
    # Reading a template costs more than showing a mail.
    hidden, templates = cache(hidden), TemplatesOf(connection, settings)
    return {
        "address": address,
        "made_at": datetime.now(UTC),
        "messages": [_message(connection, id_, known, settings, hidden, templates) for id_ in ids],
        "events": _events(connection, entity) if entity else [],
    }


def _message(
    connection: Connection[Any],
    id_: UUID,
    known: set[str],
    settings: Settings,
    hidden: Callable[[str], Collection[str] | None],
    templates: TemplatesOf,
) -> dict[str, Any]:
    row = queries.show(connection, id_, parameters=True, hidden=hidden)
    everybody = sum(len(row[name]) for name in _RECIPIENTS)
    for name in _RECIPIENTS:
        row[name] = [mailbox for mailbox in row[name] if known.intersection(spellings(str(mailbox or "")))]
    row["other_recipients"] = everybody - sum(len(row[name]) for name in _RECIPIENTS)
    # By address: what the provider answered for each.
    row["outcomes"] = {to: said for to, said in (row["outcomes"] or {}).items() if known.intersection(spellings(to))}
    if row["other_recipients"]:
        # These begin with the address of whoever was refused.
        for told in (row, *row["attempts"]):
            told.pop("error_message", None)
    mail = as_sent(connection, id_, settings, templates)
    known_of_it = {name: value for name, value in row.items() if value not in (None, 0, [], {})}
    return {**known_of_it, "mail": {"subject": mail.subject, "text": mail.text, "doubt": mail.doubt}}


def _events(connection: Connection[Any], entity: tuple[str, str]) -> list[dict[str, Any]]:
    with dict_cursor(connection) as cursor:
        return cursor.execute(
            """SELECT id, type, version, entity_type, entity_id, seq, occurred_at, data FROM outbox_events
                WHERE entity_type = %s AND entity_id = %s ORDER BY seq""",
            entity,
        ).fetchall()


def _number(items: Sequence[object], word: str) -> str:
    return f"{len(items)} {word}{'' if len(items) == 1 else 's'}"


def readable(data: Mapping[str, Any]) -> Iterator[str]:
    """The lines of an export for people."""
    yield f"What is kept of {data['address']}, {dated(data['made_at'])}"
    yield f"{_number(data['messages'], 'mail')}, {_number(data['events'], 'event')}"
    for message in data["messages"]:
        mail = message["mail"]
        said = {
            "Asked for": f"{dated(message['created_at'])}",
            "Sent": f"{dated(message['sent_at'])}" if "sent_at" in message else f"no, it is {message['status']}",
            **{name.capitalize(): ", ".join(message[name]) for name in _RECIPIENTS if name in message},
            "Others": f"{message['other_recipients']} more" if "other_recipients" in message else None,
            "Template": message["template"],
            "Subject": mail["subject"],
            "Attached": ", ".join(str(each.get("filename")) for each in message.get("attachments", ())),
        }
        yield ""
        yield "-" * 72
        yield from (f"{name + ':':<11}{value}" for name, value in said.items() if value)
        yield from (f"\n{part}" for part in ((mail["text"] or "").strip(), mail["doubt"]) if part)
    for event in data["events"]:
        yield ""
        yield "-" * 72
        yield f"Event {event['type']}, {dated(event['occurred_at'])}"
        yield one_line_json(event["data"])


def erase(
    connection: Connection[Any],
    address: str,
    ids: Sequence[UUID],
    *,
    entity: tuple[str, str] | None = None,
    by: str | None = None,
    reason: str | None = None,
    listed_in: str = "",
    owned_stores: Sequence[str] = (),
) -> Receipt:
    """Erase these messages as ``erasure.erase`` does, and what events say of ``entity``.

    The journal has the receipt's number behind the reason. ``owned_stores`` are those of the settings.
    """
    files = files_not_stored(connection, ids, owned_stores)
    number = secrets.token_hex(8)
    noted = f"{why(reason)} (receipt {number})".strip()
    if ids:
        erased = erasure.erase(
            connection, ids, by=by, reason=noted, wanted=Filter(recipient=address), listed_in=listed_in
        )
    else:
        erased = erasure.Erased([], {}, [])
        audit_log.note(connection, MAIL, "erase", by=who(by), reason=noted, messages=0)
    forgotten = forget(connection, entity, by=by, reason=noted, listed_in=listed_in) if entity else None
    return Receipt(
        number,
        datetime.now(UTC),
        len(erased.done),
        forgotten.events if forgotten else 0,
        erased.refused,
        sum(count for _, count in forgotten.waiting) if forgotten else 0,
        count_left(files, erased.done),
    )
