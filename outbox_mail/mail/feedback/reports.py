"""Parse the reports that mail servers send by email: DSNs (RFC 3464 and RFC 6533) and ARF complaints (RFC 5965).

Anyone can send such a report, so it is trusted only if it matches a stored email. See ``Report.build_feedback()``.
"""

import re
from codecs import BOM_UTF8
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from email.message import Message
from email.parser import HeaderParser
from email.utils import parsedate_to_datetime
from hashlib import sha256
from itertools import islice, pairwise
from typing import Final
from uuid import UUID

from outbox_mail.constants import OUTBOX_ID_HEADER
from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.mail.feedback import notices
from outbox_mail.mail.feedback.classifier import classify_bounce, find_status_code, is_rejected_after_data
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind

MAX_REPORT_BYTES: Final = 64 * 1024 * 1024
"""The size limit for a report, which may contain the whole original email."""
_MAX_FIELDS_BYTES: Final = 2 * 1024 * 1024
_MAX_HEADER_BYTES: Final = 256 * 1024
_MAX_TEXT_BYTES: Final = 64 * 1024
_MAX_VALUE_CHARS: Final = 2000
_MAX_PARTS: Final = 10
_MAX_DEPTH: Final = 3
_MAX_IDS: Final = 20

_STATUS_TYPES: Final = frozenset({"message/delivery-status", "message/global-delivery-status"})
_COMPLAINT_TYPE: Final = "message/feedback-report"
_RETURNED_TYPES: Final = frozenset(
    {"message/rfc822", "message/rfc822-headers", "text/rfc822-headers", "message/global", "message/global-headers"}
)
_KINDS_BY_ACTION: Final = {
    "delivered": FeedbackKind.DELIVERED,
    "delayed": FeedbackKind.DEFERRED,
    "failed": FeedbackKind.SOFT_BOUNCE,
}
# Only the id before the @ is matched, so the domain of the Message-ID can change without losing bounces.
_ID: Final = re.compile(r"(?<![0-9a-f])[0-9a-f]{32}(?![0-9a-f])", re.IGNORECASE)
_ID_HEADER: Final = re.compile(r"\b(?:message-id|return-path):\s*(\S+)", re.IGNORECASE)
# Mailbox providers replace the address, or its local part, with a placeholder or a digest (RFC 6590).
_REDACTED_ADDRESS: Final = re.compile(r"^[^@]*$|^@|redacted|^x+@|xxx|\*|^(?=[^@]*[0-9=])[a-z0-9+/=]{20,}@")
_ESCAPED_CHARACTER: Final = re.compile(r"\\x\{(10[0-9a-f]{4}|[0-9a-f]{2,5})\}", re.IGNORECASE)
_EMPTY_LINE: Final = re.compile(rb"(?:\A|\n)[ \t]*\n")


class InvalidReportError(OutboxMailError):
    """The input is not an email, is too large, or is a malformed report."""


@dataclass(frozen=True, slots=True)
class ReportEntry:
    """The unverified result that a report gives for one recipient."""

    recipient: str
    """The normalized address, or an empty string if the report does not identify the recipient."""
    kind: FeedbackKind
    code: str
    text: str = ""
    is_inferred: bool = False
    """Whether the entry counts only for an email with one recipient, because a complaint does not name the address."""


@dataclass(frozen=True, slots=True)
class Report:
    """The unverified content of a bounce or an ARF complaint."""

    key: str
    """A digest that is the same for every copy of the report."""
    message_ids: tuple[UUID, ...]
    """The possible ids of the email that the report is about, with the most reliable one first."""
    entries: tuple[ReportEntry, ...]
    occurred_at: datetime | None

    def build_feedback(self, message_id: UUID, recipients: Collection[str]) -> list[Feedback]:
        """Return feedback for the entries that are about one of the given recipients of a stored email."""
        known = {normalize_recipient(address) for address in recipients}
        only = next(iter(known)) if len(known) == 1 else ""
        # Every recipient gets the same To header, so it identifies the complainant only if there is no other.
        named = [entry for entry in self.entries if entry.recipient in known and (only or not entry.is_inferred)]
        unnamed = [entry for entry in self.entries if not entry.recipient and (only or not entry.is_inferred)]
        return [
            Feedback(
                event_key=f"{message_id.hex}:{self.key}",
                kind=entry.kind,
                recipient=entry.recipient or only,
                message_id=message_id,
                code=entry.code,
                text=entry.text,
                occurred_at=self.occurred_at,
            )
            for entry in named or unnamed[:1]
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class _ReportParts:
    content_type: str
    """The type of the machine-readable part, or an empty string if there is none."""
    field_groups: list[Message]
    """The fields of the machine-readable part. There is always at least one group, which may be empty."""
    returned_headers: Message
    texts: list[str]


def parse_report(data: bytes, envelope_recipient: str = "") -> Report | None:
    """Parse a bounce or an ARF complaint. Return None for any other email, such as an automatic reply.

    ``envelope_recipient`` is the address to which the report was delivered, if it is known. Raises
    ``InvalidReportError`` if the input is not an email, is too large, or is a malformed report that names no email.
    """
    if len(data) > MAX_REPORT_BYTES:
        raise InvalidReportError(
            f"the report is larger than {MAX_REPORT_BYTES} bytes. Have the mail server return only the headers"
        )
    data = data.removeprefix(BOM_UTF8).replace(b"\r\n" if b"\n" in data else b"\r", b"\n")
    headers, body = _split_entity(data.lstrip())
    if "From" not in headers and "Content-Type" not in headers:
        raise InvalidReportError("the input is not an email. Pass one complete email, including its headers")
    parts = _read_parts(headers, body)
    ids = _find_message_ids(headers, parts, envelope_recipient)
    entries = _parse_entries(headers, parts, names_an_email=bool(ids))
    if entries is None:
        return None
    date = _get_value(headers, "Date")
    identity = _get_value(headers, "Message-ID") or repr((date, entries))
    key = sha256(identity.encode(errors="replace")).hexdigest()[:32]
    return Report(key=key, message_ids=ids, entries=entries, occurred_at=_parse_date(date))


def _find_message_ids(headers: Message, parts: _ReportParts, envelope_recipient: str) -> tuple[UUID, ...]:
    """Return the possible ids of the email that the report is about, with the most reliable one first."""
    references = [
        envelope_recipient,
        *(_get_value(headers, name) for name in ("X-Original-To", "Envelope-To", "Delivered-To", "To")),
        _get_value(parts.field_groups[0], "Original-Mail-From"),
        *(_get_value(parts.returned_headers, name) for name in ("Return-Path", OUTBOX_ID_HEADER, "Message-ID")),
        _get_value(headers, "In-Reply-To"),
        *(value for text in parts.texts for value in _ID_HEADER.findall(text)),
    ]
    ids = dict.fromkeys(UUID(found) for text in references for found in _ID.findall(text))
    return tuple(ids)[:_MAX_IDS]


def _parse_entries(headers: Message, parts: _ReportParts, *, names_an_email: bool) -> tuple[ReportEntry, ...] | None:
    """Return the result for each recipient, or None if the email is neither a bounce nor a complaint."""
    if parts.content_type == _COMPLAINT_TYPE:
        return tuple(_parse_complaint(parts.field_groups[0], parts.returned_headers))
    notice = notices.remove_returned_email(parts.texts[0] if parts.texts else "")
    groups = [group for group in parts.field_groups if "Action" in group]
    if groups:
        return tuple(_parse_dsn(groups, notice))
    report_type = str(headers.get_param("report-type", "")).lower()
    is_dsn = parts.content_type in _STATUS_TYPES or report_type.endswith("delivery-status")
    if report_type == "feedback-report" or (is_dsn and not names_an_email):
        raise InvalidReportError("the report has no machine-readable result. Pass the complete, unmodified email")
    subject = _get_value(headers, "Subject")
    is_bounce = is_dsn or (not report_type and notices.is_bounce(_get_value(headers, "From"), subject))
    if is_bounce and not notices.is_reply(subject):
        return tuple(_parse_notice(headers, notice))
    return None


def _read_parts(headers: Message, body: bytes) -> _ReportParts:
    fields, texts = [Message()], []
    content_type, returned = "", Message()
    for part, content in _iterate_parts(headers, body):
        if not content_type and part.get_content_type() in {*_STATUS_TYPES, _COMPLAINT_TYPE}:
            content_type, fields = part.get_content_type(), _parse_field_groups(part, content)
        elif not returned and part.get_content_type() in _RETURNED_TYPES:
            returned, _ = _split_entity(_decode_body(part, content[:_MAX_HEADER_BYTES]).lstrip())
        elif part.get_content_type() == "text/plain":
            texts.append(_decode_body(part, content[:_MAX_TEXT_BYTES]).decode(errors="replace"))
    return _ReportParts(content_type=content_type, field_groups=fields, returned_headers=returned, texts=texts)


def _split_entity(data: bytes) -> tuple[Message, bytes]:
    """Return the parsed headers and the raw body of a MIME entity."""
    gap = _EMPTY_LINE.search(data, 0, _MAX_HEADER_BYTES)
    header_end, body_start = gap.span() if gap else (_MAX_HEADER_BYTES, len(data))
    headers = HeaderParser().parsestr(data[:header_end].decode(errors="replace"))
    # The standard library takes quadratic time to split a long list of parameters.
    if content_type := _get_value(headers, "Content-Type"):
        headers.replace_header("Content-Type", content_type)
    return headers, data[body_start:]


def _iterate_parts(headers: Message, body: bytes, depth: int = 0) -> Iterator[tuple[Message, bytes]]:
    """Yield the headers and raw body of the first few MIME parts.

    Unlike the standard parser, this does not descend into an attached email, which may be huge or deeply nested, or may
    itself be a report that somebody has forwarded.
    """
    if headers.get_content_maintype() != "multipart":
        yield headers, body
    elif depth < _MAX_DEPTH and (boundary := headers.get_boundary()):
        body = b"\n" + body
        delimiter = re.compile(rb"\n--%b(?:--)?[ \t]*(?:\n|\Z)" % re.escape(boundary.encode(errors="replace")))
        spans = [found.span() for found in islice(delimiter.finditer(body), _MAX_PARTS)]
        for (_, start), (end, _) in pairwise([*spans, (len(body), 0)]):
            yield from _iterate_parts(*_split_entity(body[start:end]), depth + 1)


def _decode_body(headers: Message, body: bytes) -> bytes:
    part = Message()
    part["Content-Transfer-Encoding"] = _get_value(headers, "Content-Transfer-Encoding")
    part.set_payload(body.decode("ascii", "surrogateescape"))
    decoded = part.get_payload(decode=True)
    return decoded.replace(b"\r\n", b"\n") if isinstance(decoded, bytes) else b""


def _parse_field_groups(headers: Message, body: bytes) -> list[Message]:
    """Parse the machine-readable part of a report, in which empty lines separate groups of header-like fields."""
    if len(body) > _MAX_FIELDS_BYTES:
        raise InvalidReportError(
            f"the machine-readable part of the report is larger than {_MAX_FIELDS_BYTES} bytes. Split the report"
        )
    groups = (group.strip() for group in _EMPTY_LINE.split(_decode_body(headers, body)))
    parsed = (HeaderParser().parsestr(group.decode(errors="replace")) for group in groups if group)
    return [each for group in parsed for each in _split_recipients(group)] or [Message()]


def _split_recipients(group: Message) -> Iterator[Message]:
    """Yield a group of fields for each recipient, because some servers omit the empty line between recipients."""
    current, seen = Message(), set[str]()
    for name, value in group.raw_items():
        if name.lower() in seen:
            yield current
            current, seen = Message(), set()
        current.set_raw(name, value)
        seen |= {name.lower()} & {"original-recipient", "final-recipient", "action"}
    yield current


def _parse_dsn(groups: list[Message], notice: str) -> Iterator[ReportEntry]:
    explanations, after_data = notices.find_explanations(notice), is_rejected_after_data(notice)
    for group in groups:
        action = _get_value(group, "Action").partition(" ")[0].lower()
        if (kind := _KINDS_BY_ACTION.get(action)) is None:
            continue  # The actions "relayed" and "expanded" do not indicate whether the email arrived.
        final = _parse_address(_get_value(group, "Final-Recipient"))
        original = _parse_address(_get_value(group, "Original-Recipient")) or final
        status, diagnostic = _get_value(group, "Status"), _get_value(group, "Diagnostic-Code")
        # Without a diagnostic, the reason may be in a comment after the status code or in the notice.
        text = (diagnostic.partition(";")[2].strip() or diagnostic) or (
            f"{status.partition(' ')[2]} {explanations.get(final, '')}".strip()
        )
        # If the email was forwarded, the bad address is the forwarding target, which may be one of several.
        if action == "failed" and final.replace('"', "") in {original.replace('"', ""), ""}:
            kind = classify_bounce(status=status, diagnostic=text, after_data=after_data)
        if original:
            yield ReportEntry(original, kind, find_status_code(status, text), text)


def _parse_notice(headers: Message, notice: str) -> Iterator[ReportEntry]:
    """Yield an entry for each address in a non-standard bounce, and one for use if none of them is a recipient."""
    kind = notices.find_notice_kind(notice)
    explanations = notices.find_explanations(notice)
    for address in notices.find_explanations(_get_value(headers, "X-Failed-Recipients")) or explanations:
        text = explanations.get(address, "")
        yield ReportEntry(address, kind, find_status_code(text), text)
    yield ReportEntry("", kind, find_status_code(notice), "The mail server sent a report in a non-standard format.")


def _parse_complaint(fields: Message, returned: Message) -> Iterator[ReportEntry]:
    feedback_type = _get_value(fields, "Feedback-Type").partition(" ")[0].lower()
    if not feedback_type:
        raise InvalidReportError("the report has no Feedback-Type field. Pass the complete email")
    if feedback_type != "abuse":
        return
    named = fields.get_all("Original-Rcpt-To", [])
    for value in named or [_get_value(returned, "To")]:
        address = _parse_address(str(value))
        if address:
            yield ReportEntry(address, FeedbackKind.COMPLAINT, feedback_type, is_inferred=not named)
        if _REDACTED_ADDRESS.search(address):
            yield ReportEntry("", FeedbackKind.COMPLAINT, feedback_type, is_inferred=True)


def _parse_address(value: str) -> str:
    """Return the normalized address in a value such as ``rfc822; <ada@example.com>``."""
    value = re.sub(r"^\s*(?:rfc822|utf-8)\s*;", "", value[:_MAX_VALUE_CHARS], flags=re.IGNORECASE)
    return normalize_recipient(_ESCAPED_CHARACTER.sub(lambda found: chr(int(found[1], 16)), value))


def _get_value(headers: Message, name: str) -> str:
    """Return the first header with the given name as one line of limited length, or an empty string."""
    return " ".join(str(headers.get(name, ""))[:_MAX_VALUE_CHARS].split())


def _parse_date(text: str) -> datetime | None:
    """Return the time in a Date header, or None if it is invalid or in the future."""
    try:
        parsed = parsedate_to_datetime(text)
        parsed = parsed.replace(tzinfo=parsed.tzinfo or UTC).astimezone(UTC)
    except ValueError, OverflowError:
        return None
    return parsed if parsed <= datetime.now(UTC) else None
