"""From what a caller wrote to the arguments of ``enqueue`` and ``emit``."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator
from typing import Any, Final, cast

from outbox_mail.api.problem_details import Problem
from outbox_mail.api.request_models import Event, File, Mailbox, Message, checked
from outbox_mail.errors import InvalidRequestError
from outbox_mail.events.destinations.patterns import fits
from outbox_mail.events.request import EventRequest
from outbox_mail.mail.attachments.reference import Attachment
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.request import MessageRequest
from outbox_mail.mail.templates.names import READY_MADE
from outbox_mail.operations.auth.api_tokens import Caller

_ADDRESSES: Final = ("to", "cc", "bcc", "reply_to")


def placed(asked: Any, name: str) -> Iterator[tuple[Any, str]]:
    """Each one that is asked for, and where it stands: ``messages[3]``, or nothing if it is the only one."""
    if isinstance(asked, list):
        yield from ((one, f"{name}[{index}]") for index, one in enumerate(asked))
    else:
        yield asked, ""


def message_request(caller: Caller, asked: Any, place: str) -> MessageRequest:
    """The arguments of ``enqueue``; attached files are written to the caller's store. Raises ``Problem``."""
    message = checked(Message, asked, place)
    if message.template == READY_MADE or not fits(caller.templates, message.template):
        raise _forbidden(caller, place, "template", message.template, caller.templates)
    given = _given(message)
    for name in _ADDRESSES:
        if isinstance(given.get(name), Mailbox):
            given[name] = [given[name]]
        if isinstance(given.get(name), list):
            given[name] = [_address(one) for one in given[name]]
    given["sender"] = _address(message.sender)
    given["tags"] = [*(message.tags or ()), caller.tag]
    given["idempotency_key"] = _own_key(caller, message.idempotency_key)
    given["attachments"] = [
        _attachment(caller, file, f"{place}.attachments[{index}]".removeprefix("."))
        for index, file in enumerate(message.attachments or ())
    ]
    return cast("MessageRequest", given)


def event_request(caller: Caller, asked: Any, place: str) -> EventRequest:
    """The arguments of ``emit``. Raises ``Problem``."""
    event = checked(Event, asked, place)
    if not fits(caller.events, event.type):
        raise _forbidden(caller, place, "type", event.type, caller.events)
    given = _given(event)
    given["idempotency_key"] = _own_key(caller, event.idempotency_key)
    return cast("EventRequest", given)


def _given(asked: Message | Event) -> dict[str, Any]:
    """The fields with a value: many clients send null for what they leave out."""
    return {name: value for name in asked.model_fields_set if (value := getattr(asked, name)) is not None}


def _forbidden(caller: Caller, place: str, name: str, value: str, patterns: tuple[str, ...]) -> Problem:
    field = f"{place}.{name}".removeprefix(".")
    allowed = ", ".join(patterns) or "none"
    return Problem(403, f"{field}: the token {caller.name} may not use {value[:100]!r}, only {allowed}", field=field)


def _own_key(caller: Caller, key: str | None) -> str | None:
    """Keys of different callers never meet, nor those of who writes to the database itself."""
    return None if key is None else f"{caller.tag}:{key}"


def _address(value: str | Mailbox | None) -> str | tuple[str | None, str] | None:
    return (value.name, value.address) if isinstance(value, Mailbox) else value


def _attachment(caller: Caller, file: File, place: str) -> Attachment:
    if caller.attachments is None:
        raise Problem(403, f"{place}: the service has no attachment store for {caller.name}", field=place)
    if (file.storage_ref is None) == (file.content is None):
        raise Problem(422, f"{place}: give either storage_ref or content", field=place)
    about = file.model_dump(include={"filename", "content_type", "content_id"})
    try:
        if file.content is not None:
            return Attachment.from_bytes(_decoded(file.content), store=caller.attachments, **about)
        attachment = Attachment.ref(storage_ref=cast("str", file.storage_ref), **about)
        if StorageRef.parse(attachment.storage_ref).below(StorageRef.parse(caller.attachments)) is None:
            raise Problem(
                403, f"{place}.storage_ref: it is not below {caller.attachments}", field=f"{place}.storage_ref"
            )
    except InvalidRequestError as error:
        raise InvalidRequestError(f"{place}.{error.field}", error.problem, error.advice) from None
    return attachment


def _decoded(content: str) -> bytes:
    try:
        return base64.b64decode(content, validate=True)
    except (binascii.Error, ValueError):
        raise InvalidRequestError("content", "it is no base64", "Write it without line breaks") from None
