"""Prerendered emails, whose MIME parts are built by the producer and stored in the row.

The row's ``template`` is one of ``constants.PRERENDERED_NAMES``. Its parameters are ``subject``, ``content`` and
optionally ``message_id``, ``envelope_sender`` and ``tracking``, which can only be ``"off"``. ``content`` is an ASCII
MIME entity: ``Content-…`` headers, any headers that the row's columns cannot express, an empty line and the body. A
producer with an attachment store instead splits a large entity into chunks, which are the row's attachments. Rows
written by 0.2 may have a ``problem``, which says why they have no content.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from outbox_mail.constants import MAX_HEAD_BYTES
from outbox_mail.errors import ComposeError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.mime_tree import LeafPart
from outbox_mail.mail.headers.encoded_words import fold_header
from outbox_mail.mail.headers.fields import (
    WORKER_HEADERS,
    has_encoded_control_character,
    is_message_id,
    tidy_thread_header,
)
from outbox_mail.mail.headers.threads import THREAD_HEADERS
from outbox_mail.mail.message import is_erased_mailbox

_FIELD: Final = re.compile(r"([!-9;-~]+):(.*)", re.DOTALL)
_FIELD_END: Final = re.compile(r"\n(?![ \t])")
_MAX_PROBLEM_CHARS: Final = 300
_FIX_ROW: Final = "Correct the parameters column in email_messages and requeue the message"


def parse_prerendered_content(parameters: object, chunks: Sequence[LoadedAttachment]) -> RenderedContent:
    """Validate and return the subject and MIME body of an email that the application rendered itself.

    Raises a permanent ``ComposeError`` with the code ``invalid_content`` if the stored content is invalid.
    """
    values: Mapping[str, Any] = parameters if isinstance(parameters, Mapping) else {}
    subject, content, message_id = (values.get(name) for name in ("subject", "content", "message_id"))
    if "problem" in values:
        problem = str(values["problem"])[:_MAX_PROBLEM_CHARS]
        raise ComposeError("invalid_content", f"content: {problem}. Then send the email again")
    if not isinstance(subject, str):
        raise _build_error("subject", "must be a string")
    if message_id is not None and not is_message_id(message_id):
        raise _build_error("message_id", "must be a message id in angle brackets")
    if chunks:
        data = b"".join([chunk.data for chunk in chunks])
    elif isinstance(content, str):
        data = content.encode("utf-8", "replace")
    else:
        raise _build_error("content", "must be a string")
    if not data.isascii() or b"\0" in data:
        raise _build_error("content", "must be ASCII without NUL characters")
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    end = data.find(b"\n\n", 0, MAX_HEAD_BYTES)
    if end < 0:
        raise _build_error(
            "content", f"must start with headers (at most {MAX_HEAD_BYTES} bytes), followed by an empty line"
        )
    fields = [field for text in _FIELD_END.split(data[:end].decode()) if (field := _parse_field(text))]
    head = "".join(f"{name}:{value}\r\n" for name, value in fields if name.lower().startswith("content-"))
    return RenderedContent(
        subject=subject,
        text=None,
        html=None,
        entity=LeafPart(head.encode(), data[end + 2 :].replace(b"\n", b"\r\n")),
        message_id=message_id,
        raw_headers=[(name, value) for name, value in fields if not name.lower().startswith("content-")],
        envelope_sender=_parse_envelope_sender(values.get("envelope_sender")),
    )


def _parse_field(text: str) -> tuple[str, str] | None:
    """Return the name and value of a header, or None if it is omitted."""
    field = _FIELD.fullmatch(text)
    if field is None:
        raise _build_error("content", "has a malformed header line")
    name, value = field.groups()
    if name.lower() in WORKER_HEADERS:
        raise _build_error("content", f"must not have a {name} header")
    # HTTP providers are given the decoded value.
    if not has_encoded_control_character(value.replace("\n", "")):
        return name, value.replace("\n", "\r\n")
    if name.lower() not in THREAD_HEADERS:
        raise _build_error("content", f"the {name[:80]} header has an encoded line break or control character")
    ids = tidy_thread_header(value)
    return (name, fold_header(name, ids.split(" ")).partition(":")[2].rstrip()) if ids else None


def _parse_envelope_sender(value: object) -> str | None:
    if value is None or is_erased_mailbox(value):
        return None
    if value == "":
        return ""
    try:
        return parse_mailbox(str(value)).envelope
    except MailboxError as error:
        raise ComposeError("invalid_sender", f"parameters.envelope_sender: {error.problem}. {_FIX_ROW}") from None


def _build_error(name: str, problem: str) -> ComposeError:
    return ComposeError("invalid_content", f"parameters.{name}: {problem}. {_FIX_ROW}")
