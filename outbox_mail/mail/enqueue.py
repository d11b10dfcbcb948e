"""What producers call: one row in their own transaction, and nothing else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Protocol, Unpack
from uuid import UUID

from outbox_mail.mail.idempotency import MAIL_IDENTITY
from outbox_mail.mail.request import MessageRequest, checked_row
from outbox_mail.outbox.write.options import rows_of
from outbox_mail.outbox.write.rows import write_rows, write_rows_async
from outbox_mail.outbox.write.table_spec import Row, WrittenTable

EMAIL_MESSAGES: Final = WrittenTable(
    "email_messages",
    {
        "to": "text[]",
        "cc": "text[]",
        "bcc": "text[]",
        "template": "text",
        "parameters": "jsonb",
        "schema_version": "smallint",
        "attachments": "jsonb",
        "locale": "text",
        "sender": "text",
        "reply_to": "text[]",
        "headers": "jsonb",
    },
    defaults={"to": "{}", "cc": "{}", "bcc": "{}", "reply_to": "{}", "attachments": "[]"},
    identity=MAIL_IDENTITY,
)


class Completes(Protocol):
    """What ``manifests`` must do; ``outbox_mail.manifests.Manifests`` does it."""

    def completed(self, message: MessageRequest) -> MessageRequest:
        """The message with what its template says and the caller did not; raises ``InvalidRequestError``."""


def enqueue(handle: Any, *, manifests: Completes | None = None, **message: Unpack[MessageRequest]) -> UUID:
    """Ask for one e-mail in the transaction of ``handle``, and return the message's id.

    One INSERT on the connection that is already there. Never commits, never flushes a session's pending objects, never
    opens a connection, never talks to the broker. Commit, and the mail can't be lost; roll back, and it was never asked
    for. On a connection in autocommit it is committed when the call returns.

    ``handle`` is a SQLAlchemy ``Session`` or ``Connection``, a psycopg (3 or 2) connection, or a Django connection, to
    the PostgreSQL database that holds ``email_messages``. The keyword arguments:

    ``to``, ``cc``, ``bcc``
        An address or a list of them, as text (``ayse@example.com``, ``Ayşe <ayse@example.com>``) or as (name, address).
        Kept as they are now. One at least must be there.
    ``template``, ``parameters``, ``schema_version=1``, ``locale``
        The template's name, JSON values for it, which shape they have, and the reader's language (``tr-TR``). Dates,
        decimals, UUIDs and enums become text. The template is rendered when the mail is sent, not now.
    ``sensitive``
        Names of parameters that are secret, such as a login code. They are encrypted in the row, and leave it when the
        mail is SENT. Needs a key in ``OUTBOX_MAIL_PARAMETER_KEYS``.
    ``sender``, ``reply_to``, ``headers``, ``attachments``
        ``attachments`` is a list of ``Attachment``, ``headers`` are further fields by name. Every mail says
        ``Auto-Submitted: auto-generated``, so that no holiday note answers it. Pass ``{"Auto-Submitted": "no"}`` where
        a help desk is to open a ticket: it ignores automatic mail.
    ``priority=Priority.NORMAL``, ``send_at``, ``expires_at``
        Not before ``send_at``, worthless after ``expires_at``: aware datetimes.
    ``ordering_key``
        Messages with one key are sent in the order of their commits, so one with ``send_at`` keeps the later ones
        waiting. The key's advisory lock is held until the transaction ends.
    ``idempotency_key``
        Asking again with the same key writes nothing, and returns the first message's id. If that one has another
        template, or lacks one of the recipients, ``IdempotencyKeyError`` is raised; its ``earlier_id`` is the first
        message. A key is unique while the row lives, that is until retention removes it.
    ``tags``, ``entity``
        For people who look for it later: labels, and the business entity it belongs to, as (type, id).

    With ``manifests`` (``outbox_mail.manifests.Manifests``) the template must be there, its parameters must be what it
    declares, and priority, expiry and schema version are the template's where none are given. What it calls
    sensitive is encrypted, if there is a key.

    Raises ``InvalidRequestError`` naming the field, before anything is written. The driver's own errors pass through.
    """
    return write_rows(handle, EMAIL_MESSAGES, [_row(message, manifests)])[0]


def enqueue_many(handle: Any, messages: Iterable[MessageRequest], *, manifests: Completes | None = None) -> list[UUID]:
    """Ask for many e-mails by one statement; returns their ids in the same order.

    Each element has the keyword arguments of ``enqueue``, whose promises hold for all of them together: a bad one
    refuses all, and the error names it (``messages[3].to[0]``). Only if somebody else commits a key at that very
    moment, the other messages may be written when ``IdempotencyKeyError`` is raised: roll back.

    An empty list does nothing. Meant for thousands at a time; the statement's size is the sum of its rows. From 200 on
    it is a COPY on psycopg and on SQLAlchemy with psycopg, unless some message has ``send_at``, an ordering key or an
    idempotency key.
    """
    return write_rows(handle, EMAIL_MESSAGES, _rows(messages, manifests))


async def aenqueue(handle: Any, *, manifests: Completes | None = None, **message: Unpack[MessageRequest]) -> UUID:
    """``enqueue`` on a SQLAlchemy ``AsyncSession`` or ``AsyncConnection``, or a psycopg ``AsyncConnection``."""
    return (await write_rows_async(handle, EMAIL_MESSAGES, [_row(message, manifests)]))[0]


async def aenqueue_many(
    handle: Any, messages: Iterable[MessageRequest], *, manifests: Completes | None = None
) -> list[UUID]:
    """``enqueue_many`` on the handles of ``aenqueue``."""
    return await write_rows_async(handle, EMAIL_MESSAGES, _rows(messages, manifests))


def _row(message: MessageRequest, manifests: Completes | None) -> Row:
    return checked_row(message if manifests is None else manifests.completed(message))


def _rows(messages: Iterable[MessageRequest], manifests: Completes | None) -> list[Row]:
    return rows_of("messages", messages, "enqueue", lambda message: _row(message, manifests))
