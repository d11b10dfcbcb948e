"""Functions that add emails to the outbox within the caller's database transaction."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Protocol, Unpack
from uuid import UUID

from outbox_mail.mail.idempotency import MAIL_IDENTITY
from outbox_mail.mail.request import MessageRequest, build_message_row
from outbox_mail.outbox.write.options import build_rows
from outbox_mail.outbox.write.rows import write_rows, write_rows_async
from outbox_mail.outbox.write.table_spec import Row, TableSpec

EMAIL_MESSAGES: Final = TableSpec(
    "email_messages",
    {
        "to": "text[]",
        "cc": "text[]",
        "bcc": "text[]",
        "template": "text",
        "parameters": "jsonb",
        "parameter_types": "jsonb",
        "schema_version": "smallint",
        "attachments": "jsonb",
        "locale": "text",
        "sender": "text",
        "reply_to": "text[]",
        "headers": "jsonb",
    },
    defaults={"to": "{}", "cc": "{}", "bcc": "{}", "reply_to": "{}", "attachments": "[]"},
    identity=MAIL_IDENTITY,
    recent_columns=["parameter_types"],
)


class ManifestSource(Protocol):
    """Applies a template's ``template.toml`` settings to a message. Passed to ``enqueue()`` as ``manifests``.

    ``outbox_mail.manifests.Manifests`` implements it.
    """

    def completed(self, message: MessageRequest) -> MessageRequest:
        """Return the message with its template's defaults applied, or raise ``InvalidRequestError``."""


def enqueue(handle: Any, *, manifests: ManifestSource | None = None, **message: Unpack[MessageRequest]) -> UUID:
    """Add one email to the outbox within the caller's database transaction, and return the message id.

    This runs one INSERT, and up to two more queries if the idempotency key was already used. It never commits, flushes
    or connects. A rollback discards the email. In autocommit mode it is committed when the call returns.

    ``handle`` is a SQLAlchemy ``Session`` or ``Connection``, a psycopg (3 or 2) connection, or a Django connection, to
    the PostgreSQL database that contains ``email_messages``. Keyword arguments:

    ``to``, ``cc``, ``bcc``
        An address or a list of addresses, each a string (``ayse@example.com``), a ``Recipient`` or an
        ``email.headerregistry.Address``. Pass a customer's name in a ``Recipient``: a string such as
        ``Ayşe <ayse@example.com>`` must be well formed, and a (name, address) tuple whose name is another address is
        sent to both, with a warning. At least one recipient is required. In ``cc``, ``bcc`` and ``reply_to``, None and
        blank addresses are skipped.
    ``template``, ``parameters``, ``schema_version=1``, ``locale``
        The template name, its JSON parameters, their schema version, and the recipient's locale (``tr-TR``). The
        template gets decimals, dates and times with their types, and dictionaries in their order. UUIDs and enums
        become strings.
    ``subject``, ``text``, ``html``
        The content of an email that has no template: a subject and at least one body. It is never interpreted as
        Jinja, and nothing is escaped. To encrypt ``subject``, ``text`` or ``html``, list its name in ``sensitive``.
    ``sensitive``
        The names of parameters that contain secrets. They are encrypted in the row and removed once the email
        is SENT. Requires a key in ``OUTBOX_MAIL_PARAMETER_KEYS``.
    ``sender``, ``reply_to``, ``headers``, ``attachments``
        ``attachments`` is a list of ``Attachment``; ``headers`` maps extra header names to values. Every email has
        ``Auto-Submitted: auto-generated`` to suppress out-of-office replies. Help desks ignore automated email, so pass
        ``{"Auto-Submitted": "no"}`` if the email should open a ticket.
    ``priority=Priority.NORMAL``, ``send_at``, ``expires_at``
        The email is not sent before ``send_at`` or after ``expires_at``. Both are aware datetimes. The priority
        may also be given by name: ``"high"``, ``"normal"`` or ``"bulk"``. The application cannot cancel an email in its
        own transaction. If an email depends on a later condition, such as an invoice that is still unpaid, do not use
        ``send_at``. Have your own job check the condition and enqueue the email when it is due.
    ``ordering_key``
        Messages with the same key are sent in commit order, so a message with ``send_at`` delays later messages. The
        key's advisory lock is held until the transaction ends. To avoid deadlocks, flush a SQLAlchemy session first.
    ``idempotency_key``
        Enqueueing again with the same key writes nothing and returns the original message id. If the original has a
        different template or lacks one of the recipients, ``IdempotencyKeyError`` is raised. Parameters and content are
        not compared. A key stays unique until retention deletes its row, even if the email fails or is cancelled or
        discarded. Reusing the key of such an email issues a ``UserWarning``, unless the database role cannot read the
        email's status, as with ``outbox_producer``. To schedule an email again, put its due date or a revision in the
        key.
    ``essential=False``
        If true, the email is sent even to an address that is suppressed after a complaint.
    ``tags``, ``entity``
        Labels, and the related business entity as (type, id), for finding the message later.

    With ``manifests`` (``outbox_mail.manifests.Manifests``), the template must exist and the parameters must match its
    declarations. Priority, expiry and schema version default to the template's values. Parameters that the template
    marks as sensitive are encrypted if a key is configured.

    Raises ``InvalidRequestError`` naming the field, before anything is written. Database driver errors propagate.
    """
    return write_rows(handle, EMAIL_MESSAGES, [_build_row(message, manifests)])[0]


def enqueue_many(
    handle: Any, messages: Iterable[MessageRequest], *, manifests: ManifestSource | None = None
) -> list[UUID]:
    """Enqueue several emails in one statement and return their ids in the same order.

    Each element holds the keyword arguments of ``enqueue``, whose guarantees apply to the whole batch: one invalid
    message causes the batch to be rejected, and the error names the field (``messages[3].to[0]``). The exception is an
    idempotency key committed concurrently by another transaction. The other messages may then already be written when
    ``IdempotencyKeyError`` is raised, so roll back.

    Batches of thousands are fine. With psycopg, directly or through SQLAlchemy, 200 or more messages are written with
    COPY unless one has ``send_at``, an ordering key or an idempotency key.
    """
    return write_rows(handle, EMAIL_MESSAGES, _build_rows(messages, manifests))


async def aenqueue(handle: Any, *, manifests: ManifestSource | None = None, **message: Unpack[MessageRequest]) -> UUID:
    """Enqueue one email and return its id. This is the async version of ``enqueue()``.

    ``handle`` is a SQLAlchemy ``AsyncSession`` or ``AsyncConnection``, a psycopg ``AsyncConnection``, or an asyncpg
    connection. With an asyncpg pool, pass the connection from ``pool.acquire()``.
    """
    return (await write_rows_async(handle, EMAIL_MESSAGES, [_build_row(message, manifests)]))[0]


async def aenqueue_many(
    handle: Any, messages: Iterable[MessageRequest], *, manifests: ManifestSource | None = None
) -> list[UUID]:
    """Enqueue several emails and return their ids. This is the async version of ``enqueue_many()``."""
    return await write_rows_async(handle, EMAIL_MESSAGES, _build_rows(messages, manifests))


def _build_row(message: MessageRequest, manifests: ManifestSource | None) -> Row:
    if manifests is not None and message.get("template") is not None:
        message = manifests.completed(message)
    return build_message_row(message)


def _build_rows(messages: Iterable[MessageRequest], manifests: ManifestSource | None) -> list[Row]:
    return build_rows("messages", messages, "enqueue", lambda message: _build_row(message, manifests))
