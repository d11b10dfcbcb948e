"""One row and its rendered template → one mail, without ``email.message``: what goes in is what comes out, quickly."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from io import BytesIO
from typing import Any, Final

from outbox_mail.constants import MAX_RECIPIENTS
from outbox_mail.errors import ComposeError, ErrorClass
from outbox_mail.mail.addresses import Mailbox, MailboxError, parse_mailbox
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.attachment_parts import split_files
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.dkim import Dkim, Signing
from outbox_mail.mail.compose.header_block import head_of
from outbox_mail.mail.compose.mime_tree import Entity, Multipart
from outbox_mail.mail.compose.text_parts import text_leaf
from outbox_mail.mail.headers import HeaderError, checked
from outbox_mail.mail.message import Message
from outbox_mail.mail.providers.base import Composed, State
from outbox_mail.mail.staging_safeguards import Staging

_SETTLED: Final = frozenset({State.ACCEPTED.value, State.REFUSED.value})
_MEND: Final = "Mend the row and requeue it"
_MEND_TEMPLATE: Final = "Mend it and requeue the message"
_SHOWN: Final = 200
MANIFEST: Final = "template.toml"
MAX_SUBJECT: Final = 2000


def compose(
    message: Message,
    content: RenderedContent,
    attachments: Sequence[LoadedAttachment],
    *,
    default_sender: str,
    message_id_domain: str,
    dkim: Dkim | None = None,
    staging: Staging | None = None,
) -> Composed:
    """Make the mail. Its bytes depend on the row, the template's output and the settings, on nothing else.

    ``recipients`` are those of to, cc and bcc, each once, that ``message.outcomes`` does not say are accepted or
    refused; they may be none. The header shows all of to and cc, and nothing of bcc. The sender is the row's, else the
    template's, else ``default_sender``; the envelope's sender is its address.

    The parts, where a level that would hold one part alone is left out::

        multipart/mixed
          multipart/alternative
            text/plain
            multipart/related
              text/html
              image/png                                        Content-Disposition: inline, shown by cid:
            text/calendar; method=REQUEST; charset=utf-8       without a Content-Disposition
          text/calendar; method=REQUEST; charset=utf-8; name=… Content-Disposition: attachment; the same data
          application/pdf                                      Content-Disposition: attachment

    A calendar stands in the body, too, when it asks for an answer or gives one: Outlook looks for invitations there
    alone, other readers among the attachments. All is 7-bit but for addresses with letters
    outside ASCII before their ``@``: where every recipient has such letters, and in From and Reply-To, they are shown
    in UTF-8 as RFC 6532 wants them, and ``needs_smtputf8`` is set. Beside recipients without such letters they are
    shown as RFC 6857 downgrades them, so that the others need nothing of their servers.

    With ``dkim`` the mail is signed by the keys of the sender's domain. ``staging`` may write another address on it.

    Nothing in the row is trusted. Raises ``ComposeError``, permanent, that names the field: ``invalid_recipient``,
    ``no_recipient``, ``too_many_recipients``, ``invalid_sender``, ``invalid_reply_to``, ``invalid_header``,
    ``invalid_subject``, ``invalid_date``, ``attachment_invalid``, ``empty_content``, and ``dkim_key_missing`` where
    unsigned mail is refused. A ``default_sender`` that is no mailbox is the operator's fault, with the code
    ``invalid_default_sender``.

    Memory beyond what was passed in: for each byte of the attachments 1.4 bytes, 1.6 while composing; for each byte of
    text and HTML 5, 6 where nearly all of it is line ends.
    """
    sender = _sender(message, content, default_sender)
    to = _mailboxes("to", message.to, "invalid_recipient")
    cc = _mailboxes("cc", message.cc, "invalid_recipient")
    bcc = _mailboxes("bcc", message.bcc, "invalid_recipient")
    subject, headers = content.subject, _headers(message.headers)
    if staging is not None:
        (to, cc, bcc), meant = staging.readers(to, cc, bcc)
        subject, headers = staging.subject(subject), headers | meant
    recipients = _unsettled((*to, *cc, *bcc), message.outcomes)
    _require_content(message, content, attachments)
    message_id = content.message_id or f"<{message.id.hex}@{message_id_domain}>"
    entity = content.entity or _entity(content, attachments, message.id.hex)
    head = head_of(
        sender=sender,
        to=to,
        cc=cc,
        downgrade=any(not mailbox.needs_smtputf8 for mailbox in (*to, *cc, *bcc)),
        reply_to=_reply_to(message, content),
        subject=subject,
        dated_at=message.dated_at,
        message_id=message_id,
        headers=headers,
        # A person may have written what comes ready made, as in a contact form. Help desks ignore automatic mail.
        automatic=content.entity is None,
    ).encode()
    head += entity.head
    mail = BytesIO()
    if dkim is None:
        mail.write(b"%b\r\n" % head)
        entity.write_body(mail.write)
    else:
        _write_signed(mail, head, entity, dkim.signing(sender.ascii_domain, head, message.dated_at))
    return Composed(
        id=message.id,
        message_id=message_id,
        envelope_sender=sender.envelope,
        recipients=recipients,
        data=mail.getvalue(),
        needs_smtputf8=not head.isascii(),
        made_of=content.made_of.id if content.made_of else None,
    )


def _write_signed(mail: BytesIO, head: bytes, entity: Entity, signing: Signing) -> None:
    """The signatures stand first and follow from the body: they take their place when it is there."""
    placeholder = signing.placeholder()
    mail.write(b"%b%b\r\n" % (placeholder, head))
    start = mail.tell()
    entity.write_body(mail.write)
    with mail.getbuffer() as written:
        fields = signing.fields(written[start:])
        written[: len(placeholder)] = fields


def _sender(message: Message, content: RenderedContent, default_sender: str) -> Mailbox:
    if message.sender is not None:
        return _mailbox("sender", message.sender, "invalid_sender")
    if content.sender is not None:
        place = f"{_template(message)}, {MANIFEST}: sender"
        return _mailbox(place, content.sender, "invalid_sender", _MEND_TEMPLATE)
    try:
        return parse_mailbox(default_sender)
    except MailboxError as error:
        raise ComposeError(
            "invalid_default_sender",
            f"default_sender: {error.problem}. {error.advice}",
            error_class=ErrorClass.OPERATOR,
        ) from None


def _reply_to(message: Message, content: RenderedContent) -> list[Mailbox]:
    if message.reply_to:
        return _mailboxes("reply_to", message.reply_to, "invalid_reply_to")
    place = f"{_template(message)}, {MANIFEST}: reply_to"
    return [
        _mailbox(f"{place}[{index}]", item, "invalid_reply_to", _MEND_TEMPLATE)
        for index, item in enumerate(content.reply_to)
    ]


def _template(message: Message) -> str:
    return f"template {str(message.template)[:_SHOWN]!r}"


def _require_content(message: Message, content: RenderedContent, attachments: Sequence[LoadedAttachment]) -> None:
    if len(content.subject) > MAX_SUBJECT:
        raise ComposeError(
            "invalid_subject",
            f"{_template(message)}: the subject has {len(content.subject)} characters, {MAX_SUBJECT} are allowed. "
            "Write a shorter one in its subject.txt, or cut its parameters and requeue the message",
        )
    if content.text is None and content.html is None and content.entity is None and not attachments:
        raise ComposeError(
            "empty_content",
            f"{_template(message)}: it gave nothing to read, neither text nor HTML. Write its body.txt or "
            "body.html, also for what its conditions leave out, and requeue the message",
        )


def _mailboxes(field: str, items: object, code: str) -> list[Mailbox]:
    if items is None:
        return []
    if isinstance(items, (str, bytes)) or not isinstance(items, Sequence):
        raise ComposeError(code, f"{field}: {type(items).__name__} is not a list. {_MEND}")
    if len(items) > MAX_RECIPIENTS:
        raise _too_many(field, len(items))
    return [_mailbox(f"{field}[{index}]", item, code) for index, item in enumerate(items)]


def _mailbox(place: str, item: object, code: str, advice: str = _MEND) -> Mailbox:
    if not isinstance(item, str):
        raise ComposeError(code, f"{place}: {type(item).__name__} is not text. {advice}")
    try:
        return parse_mailbox(item)
    except MailboxError as error:
        raise ComposeError(code, f"{place}: {error.problem}. {advice}") from None


def _too_many(field: str, count: int) -> ComposeError:
    return ComposeError(
        "too_many_recipients", f"{field}: there are {count} addresses, {MAX_RECIPIENTS} are allowed. Use several rows"
    )


def _unsettled(mailboxes: Iterable[Mailbox], outcomes: Mapping[str, Any] | None) -> tuple[str, ...]:
    addresses = dict.fromkeys([mailbox.envelope for mailbox in mailboxes])
    if not addresses:
        raise ComposeError("no_recipient", f"to, cc, bcc: there is no recipient. {_MEND}")
    if len(addresses) > MAX_RECIPIENTS:
        raise _too_many("to, cc, bcc", len(addresses))
    for address, outcome in (outcomes or {}).items():
        if isinstance(outcome, Mapping) and str(outcome.get("state")) in _SETTLED:
            local_part, at, domain = address.rpartition("@")
            addresses.pop(local_part + at + domain.lower(), None)
    return tuple(addresses)


def _headers(headers: object) -> dict[str, str]:
    try:
        return checked(headers)
    except HeaderError as error:
        raise ComposeError(
            "invalid_header", f"{error.place('headers')}: {error.problem}. {error.advice}. {_MEND}"
        ) from None


def _entity(content: RenderedContent, attachments: Sequence[LoadedAttachment], token: str) -> Entity:
    """The tree of parts. Boundaries hold ``=_``, which neither base64 nor quoted-printable ever has."""
    stem = f"=_{token}"
    files = split_files([*attachments, *content.images], content.html)
    parts: list[Entity] = []
    if content.text is not None or content.html is None:
        parts.append(text_leaf("plain", content.text or "", stem.encode()))
    if content.html is not None:
        html: Entity = text_leaf("html", content.html, stem.encode())
        if files.inline:
            html = Multipart('related; type="text/html"', f"{stem}_3", [html, *files.inline])
        parts.append(html)
    if files.invitation is not None:
        parts.append(files.invitation)
    body = parts[0] if len(parts) == 1 else Multipart("alternative", f"{stem}_2", parts)
    return Multipart("mixed", f"{stem}_1", [body, *files.attached]) if files.attached else body
