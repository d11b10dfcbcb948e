"""From Django's ``EmailMessage`` to a message of the outbox that has the same parts."""

from __future__ import annotations

import re
from binascii import b2a_qp
from email import message_from_bytes
from email.encoders import encode_base64
from email.generator import BytesGenerator
from email.message import Message
from email.policy import compat32
from email.utils import getaddresses
from io import BytesIO
from typing import Any, Final

from django.core.mail import EmailMessage

from outbox_mail.constants import MAX_ATTACHMENT_BYTES, MAX_MAIL_BYTES
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments.reference import Attachment
from outbox_mail.mail.headers import is_message_id
from outbox_mail.mail.request import MessageRequest
from outbox_mail.mail.secrets.keys import keys_of_producer
from outbox_mail.mail.templates.names import READY_MADE

ROW_BYTES: Final = 900_000
"""Larger mails stand in files. A row takes 1,000,000 bytes, its addresses and headers among them."""

_BASE64_GROWTH: Final = 4 / 3
_CONTENT_FIELD: Final = re.compile(rb"^Content-[^:\n]+:[^\n]*\n(?:[ \t][^\n]*\n)*", re.IGNORECASE | re.MULTILINE)


def request_of(message: EmailMessage, store: str | None) -> MessageRequest:
    """What to enqueue for ``message``. A mail that is too large for a row is written into ``store``.

    Raises ``InvalidRequestError`` that names the field, ``AttachmentError`` when the store can't be written, and
    whatever Django raises for a mail that it can't compose, such as ``BadHeaderError``.
    """
    # First of all: Django's own checks, with its own errors.
    content = _content(message)
    headers = {str(name): str(value) for name, value in message.extra_headers.items()}
    own = {name.lower(): headers.pop(name) for name in list(headers) if name.lower() in _ARGUMENTS}
    parameters: dict[str, Any] = {"subject": str(message.subject)}
    if "message-id" in own:
        if not is_message_id(own["message-id"].strip()):
            raise InvalidRequestError(
                "headers['Message-ID']", "it is none", "Write it as email.utils.make_msgid does, or leave it out"
            )
        parameters["message_id"] = own["message-id"].strip()
    request = MessageRequest(
        template=READY_MADE,
        parameters=parameters,
        sender=own.get("from", str(message.from_email)),
        to=_addresses(message.to),
        cc=_addresses(message.cc),
        bcc=_addresses(message.bcc),
        reply_to=getaddresses([own["reply-to"]]) if "reply-to" in own else _addresses(message.reply_to),
        headers=headers,
    )
    if len(content) <= ROW_BYTES:
        parameters["content"] = content.decode("ascii")
    else:
        request["attachments"] = _stored(content, store)
    if keys_of_producer() is not None:
        # A link in it may reset a password.
        request["sensitive"] = [name for name in ("subject", "content") if name in parameters]
    return request


_ARGUMENTS: Final = frozenset({"from", "reply-to", "message-id"})
"""Header fields that Django takes among the others and the outbox does not."""


def _addresses(addresses: Any) -> list[str]:
    return [str(address) for address in addresses if address]


def _content(message: EmailMessage) -> bytes:
    """Its parts in 7 bits, below their ``Content-…`` fields. The other fields are for the worker to write."""
    # Parsed anew: Django's own classes would write 8 bits again.
    mail = message_from_bytes(message.message().as_bytes())
    for part in mail.walk():
        payload = part.get_payload()
        if isinstance(payload, str) and not payload.isascii():
            _encode(part)
    written = BytesIO()
    BytesGenerator(written, mangle_from_=False, policy=compat32.clone(cte_type="7bit")).flatten(mail, linesep="\n")
    head, _, body = written.getvalue().partition(b"\n\n")
    return b"%b\n%b" % (b"".join(_CONTENT_FIELD.findall(head + b"\n")), body)


def _encode(part: Message) -> None:
    del part["Content-Transfer-Encoding"]
    data: Any = part.get_payload(decode=True)
    quoted = b2a_qp(data)
    if len(quoted) > _BASE64_GROWTH * len(data):
        encode_base64(part)
    else:
        part.set_payload(quoted.decode())
        part["Content-Transfer-Encoding"] = "quoted-printable"


def _stored(content: bytes, store: str | None) -> list[Attachment]:
    if len(content) > MAX_MAIL_BYTES:
        raise InvalidRequestError(
            "attachments", f"the mail has {len(content)} bytes", f"Use {MAX_MAIL_BYTES} at most, or send links"
        )
    if store is None:
        raise InvalidRequestError(
            "attachments",
            f"the mail has {len(content)} bytes",
            f"Use {ROW_BYTES} at most, or name a folder for larger ones in OUTBOX_MAIL_ATTACHMENT_STORE",
        )
    # A worker takes no larger file, though a larger mail.
    return [
        Attachment.from_bytes(content[start : start + MAX_ATTACHMENT_BYTES], filename="mail.mime", store=store)
        for start in range(0, len(content), MAX_ATTACHMENT_BYTES)
    ]
