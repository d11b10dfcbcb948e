"""Lets the application read the state of its emails, in its own transaction."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.message_state import MessageState
from outbox_mail.outbox.status_queries import Entity, RequestedEntities, validate_entities, validate_ids, validate_list
from outbox_mail.outbox.write.text_encoding import validate_single_line


@dataclass(frozen=True, slots=True, kw_only=True)
class EmailStatus:
    """The state of one email. It contains no parameters and no body."""

    id: UUID
    """The id that ``enqueue`` returned."""
    entity: Entity | None
    """The email's ``(type, id)``, or None. It is your own value if you passed it, and otherwise has a string id."""
    template: str
    """The name of the template."""
    idempotency_key: str | None
    """The email's key, or None if it has none or ``cancel`` has freed it."""
    state: MessageState
    """The state that the console shows, such as ``"scheduled"``, ``"sent"``, ``"bounced"`` or ``"failed"``."""
    created_at: datetime
    """When the email was enqueued. All times are in UTC."""
    send_at: datetime | None
    """The time for which the email was scheduled, or None."""
    sent_at: datetime | None
    """When a provider accepted the email, or None."""
    failed_at: datetime | None
    """When the email finally failed or was cancelled, or None."""
    error_code: str | None
    """The code of the error or bounce that explains the state, or None."""
    error: str | None
    """The text of that error or bounce, or None. It may quote the provider, and contain the recipient's address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EmailStatusQuery:
    """The validated arguments of ``get_email_statuses``. An email must match each one that is not None."""

    entities: RequestedEntities | None
    ids: Sequence[UUID] | None
    idempotency_keys: Sequence[str] | None
    template: str | None
    latest: bool
    tag: str | None
    """A tag that the emails must have, which applies before ``latest``."""


def get_email_statuses(
    handle: Any,
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    idempotency_keys: Iterable[str] | None = None,
    template: str | None = None,
    latest: bool = False,
) -> list[EmailStatus]:
    """Return the state of the emails that match all the given arguments, oldest first for each entity."""
    query = build_email_status_query(
        entities=entities, ids=ids, idempotency_keys=idempotency_keys, template=template, latest=latest
    )
    return fetch_email_statuses(handle, query)


async def aget_email_statuses(
    handle: Any,
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    idempotency_keys: Iterable[str] | None = None,
    template: str | None = None,
    latest: bool = False,
) -> list[EmailStatus]:
    """Like ``get_email_statuses``, but for an asynchronous connection or session."""
    query = build_email_status_query(
        entities=entities, ids=ids, idempotency_keys=idempotency_keys, template=template, latest=latest
    )
    return await afetch_email_statuses(handle, query)


def build_email_status_query(
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    idempotency_keys: Iterable[str] | None = None,
    template: str | None = None,
    latest: bool = False,
    tag: str | None = None,
) -> EmailStatusQuery:
    """Validate the arguments of ``get_email_statuses``. Raises ``InvalidRequestError`` if one is invalid."""
    if entities is None and ids is None and idempotency_keys is None:
        raise InvalidRequestError("entities", "no emails are selected", "Pass entities, ids or idempotency_keys")
    if template is not None:
        template = validate_single_line("template", template, 255)
    return EmailStatusQuery(
        entities=validate_entities(entities),
        ids=validate_ids(ids),
        idempotency_keys=_validate_keys(idempotency_keys),
        template=template,
        latest=latest,
        tag=tag,
    )


def fetch_email_statuses(handle: Any, query: EmailStatusQuery) -> list[EmailStatus]:
    """Run a status query on a synchronous connection or session."""
    raise NotImplementedError


async def afetch_email_statuses(handle: Any, query: EmailStatusQuery) -> list[EmailStatus]:
    """Run a status query on an asynchronous connection or session."""
    raise NotImplementedError


def _validate_keys(value: object) -> list[str] | None:
    if value is None:
        return None
    items = validate_list("idempotency_keys", value, "['invoice:42']")
    keys = [validate_single_line(f"idempotency_keys[{index}]", key, 255) for index, key in enumerate(items)]
    return list(dict.fromkeys(keys))
