"""Mails that the producer composed itself: the row holds their parts, and no template is rendered.

The row's ``template`` is ``templates.names.READY_MADE``. Its parameters are ``subject``, ``content``, and
``message_id`` where the producer gave one. ``content`` is a MIME entity in ASCII: its ``Content-…`` fields, an empty
line, the body. A large one stands in the row's attachments instead, cut into pieces.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from outbox_mail.errors import ComposeError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.mime_tree import Leaf
from outbox_mail.mail.headers import is_message_id

_FIELDS: Final = re.compile(rb"(?:Content-[A-Z-]+:[^\n]*\n(?:[ \t][^\n]*\n)*)+", re.IGNORECASE)
_MEND: Final = "Mend the row and requeue it"


def ready_made_content(parameters: object, pieces: Sequence[LoadedAttachment]) -> RenderedContent:
    """What such a row holds, as it goes out. Nothing in it is trusted.

    Raises ``ComposeError``, permanent: ``invalid_content``.
    """
    given: Mapping[str, Any] = parameters if isinstance(parameters, Mapping) else {}
    subject, content, message_id = (given.get(name) for name in ("subject", "content", "message_id"))
    if not isinstance(subject, str):
        raise _invalid("subject", "it is no text")
    if message_id is not None and not is_message_id(message_id):
        raise _invalid("message_id", "it is none")
    if pieces:
        data = b"".join([piece.data for piece in pieces])
    elif isinstance(content, str):
        data = content.encode("utf-8", "replace")
    else:
        raise _invalid("content", "it is no text")
    if not data.isascii() or b"\0" in data:
        raise _invalid("content", "it has other characters than those of ASCII")
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    fields = _FIELDS.match(data)
    if fields is None or not data.startswith(b"\n", fields.end()):
        raise _invalid("content", "it does not begin with Content-… fields alone and an empty line")
    head, body = fields[0], data[fields.end() + 1 :]
    return RenderedContent(
        subject=subject,
        text=None,
        html=None,
        entity=Leaf(head.replace(b"\n", b"\r\n"), body.replace(b"\n", b"\r\n")),
        message_id=message_id,
    )


def _invalid(name: str, problem: str) -> ComposeError:
    return ComposeError("invalid_content", f"parameters.{name}: {problem}. {_MEND}")
