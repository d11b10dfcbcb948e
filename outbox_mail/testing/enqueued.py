"""For tests of applications: which mails were asked for in a transaction, and what they will say."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import fields, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.prerendered import parse_prerendered_content
from outbox_mail.mail.message import Message
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.outbox.write.drivers import Statement, make_runner
from outbox_mail.testing.inbox.received import Received

# As text, because Django's connections read JSON and arrays otherwise than a driver alone.
_SQL = "SELECT row_to_json(m)::text FROM email_messages m ORDER BY created_at, id"
_TIMES = ("created_at", "send_at")


def asked_for(handle: Any) -> list[Message]:
    """All messages that ``handle``'s transaction sees, its own before their commit included, in the order of asking.

    ``handle`` is whatever ``enqueue`` takes. Meant for tests: it reads the whole table.
    """
    return [_message(json.loads(text)) for (text,) in make_runner(handle)(Statement(_SQL, {}))]


def rendered(message: Message, *places: str | Path) -> RenderedContent:
    """What a worker would make of it: ``subject``, ``text`` and ``html``. ``places`` are folders of templates.

    Raises ``TemplateError`` where the message would end FAILED: a parameter or the template is missing.
    """
    if message.template == PRERENDERED:
        return of_ready_made(message.parameters)
    templates = Templates([Path(place) for place in places])
    return templates.render(
        message.template, message.parameters, locale=message.locale, schema_version=message.schema_version
    )


def of_ready_made(parameters: Mapping[str, Any]) -> RenderedContent:
    """What a mail says that its producer composed, with the bodies that stand in its parts."""
    content = parse_prerendered_content(parameters, ())
    if content.entity is None:
        return content
    parts = [content.entity.head, b"\r\n"]
    content.entity.write_body(parts.append)
    mail = Received(1, "", (), b"".join(parts))
    return replace(content, text=mail.text, html=mail.html)


def _message(row: dict[str, Any]) -> Message:
    row |= {name: datetime.fromisoformat(row[name]) for name in _TIMES if row[name]}
    # What only a claim brings along keeps its default.
    return Message(**{field.name: row[field.name] for field in fields(Message) if field.name in row})
