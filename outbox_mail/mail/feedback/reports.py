"""Parse the reports that mail servers send by email: DSNs (RFC 3464 and RFC 6533) and ARF complaints (RFC 5965).

Anyone can send such a report, so it is trusted only if it matches a stored email. See ``Report.build_feedback()``.
"""

from __future__ import annotations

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

from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind, blames_sender_or_rate, normalize_recipient

MAX_REPORT_BYTES: Final = 64 * 1024 * 1024
"""The size limit for a report, which may contain the whole original email."""
_MAX_FIELDS_BYTES: Final = 2 * 1024 * 1024
_MAX_HEADER_BYTES: Final = 256 * 1024
_MAX_VALUE_CHARS: Final = 2000
_MAX_PARTS: Final = 10
_MAX_DEPTH: Final = 2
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
_BAD_ADDRESS_CODES: Final = frozenset({"5.1.1", "5.1.2", "5.1.10", "5.2.1"})
_STATUS_CODE: Final = re.compile(r"(?<![\d.])[245]\.\d{1,3}\.\d{1,3}(?!\.?\d)")
_ID: Final = re.compile(r"(?<![0-9a-f])[0-9a-f]{32}(?![0-9a-f])", re.IGNORECASE)
_ESCAPED_CHARACTER: Final = re.compile(r"\\x\{(10[0-9a-f]{4}|[0-9a-f]{2,5})\}", re.IGNORECASE)
_EMPTY_LINE: Final = re.compile(rb"(?:\A|\n)[ \t]*\n")


class InvalidReportError(OutboxMailError):
    """The input is not an email, is too large, or is a malformed report."""


@dataclass(frozen=True, slots=True)
class ReportEntry:
    """The unverified result that a report gives for one recipient."""

    recipient: str
    """The normalized address."""
    kind: FeedbackKind
    code: str
    text: str = ""
    is_inferred: bool = False
    """Whether the address comes from the To header of the returned email, because the report names no recipient."""


@dataclass(frozen=True, slots=True)
class Report:
    """The unverified content of a DSN or an ARF complaint."""

    key: str
    """A digest that is the same for every copy of the report."""
    message_ids: tuple[UUID, ...]
    """The possible ids of the email that the report is about, with the most reliable one first."""
    entries: tuple[ReportEntry, ...]
    occurred_at: datetime | None

    def build_feedback(self, message_id: UUID, recipients: Collection[str]) -> list[Feedback]:
        """Return feedback for the entries that name one of the given recipients of a stored email."""
        known = {normalize_recipient(address) for address in recipients}
        return [
            Feedback(
                event_key=f"{message_id.hex}:{self.key}",
                kind=entry.kind,
                recipient=entry.recipient,
                message_id=message_id,
                code=entry.code,
                text=entry.text,
                occurred_at=self.occurred_at,
            )
            for entry in self.entries
            # Every recipient gets the same To header, so it identifies the complainant only if there is no other.
            if entry.recipient in known and not (entry.is_inferred and len(known) > 1)
        ]


def parse_report(data: bytes, envelope_recipient: str = "") -> Report | None:
    """Parse a DSN or an ARF complaint. Return None for any other email, such as an automatic reply.

    ``envelope_recipient`` is the address to which the report was delivered, if it is known. Raises
    ``InvalidReportError`` if the input is not an email, is too large, or is a malformed report.
    """
    if len(data) > MAX_REPORT_BYTES:
        raise InvalidReportError(
            f"the report is larger than {MAX_REPORT_BYTES} bytes. Have the mail server return only the headers"
        )
    data = data.removeprefix(BOM_UTF8).replace(b"\r\n" if b"\n" in data else b"\r", b"\n")
    headers, body = _split_entity(data.lstrip())
    if "From" not in headers and "Content-Type" not in headers:
        raise InvalidReportError("the input is not an email. Pass one complete email, including its headers")
    fields: list[Message] = []
    content_type, returned = "", Message()
    for part, content in _iterate_parts(headers, body):
        if not content_type and part.get_content_type() in {*_STATUS_TYPES, _COMPLAINT_TYPE}:
            content_type, fields = part.get_content_type(), _parse_field_groups(part, content)
        elif not returned and part.get_content_type() in _RETURNED_TYPES:
            returned, _ = _split_entity(_decode_body(part, content[:_MAX_HEADER_BYTES]).lstrip())
    if not content_type:
        if _get_report_type(headers) in {"delivery-status", "global-delivery-status", "feedback-report"}:
            raise InvalidReportError("the report has no machine-readable part. Pass the complete, unmodified email")
        return None
    entries = tuple(_parse_complaint(fields[0], returned) if content_type == _COMPLAINT_TYPE else _parse_dsn(fields))
    references = [
        envelope_recipient,
        *(_get_value(headers, name) for name in ("X-Original-To", "Envelope-To", "Delivered-To", "To")),
        _get_value(fields[0], "Original-Mail-From"),
        *(_get_value(returned, name) for name in ("Return-Path", "Message-ID")),
    ]
    ids = dict.fromkeys(UUID(found) for text in references for found in _ID.findall(text))
    identity = _get_value(headers, "Message-ID") or repr((_get_value(headers, "Date"), entries))
    key = sha256(identity.encode(errors="replace")).hexdigest()[:32]
    return Report(key, tuple(ids)[:_MAX_IDS], entries, _parse_date(_get_value(headers, "Date")))


def _get_report_type(headers: Message) -> str:
    return str(headers.get_param("report-type", "")).lower()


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
    return [HeaderParser().parsestr(group.decode(errors="replace")) for group in groups if group] or [Message()]


def _parse_dsn(groups: list[Message]) -> Iterator[ReportEntry]:
    groups = [group for group in groups if "Action" in group]
    if not groups:
        raise InvalidReportError("the report has no Action field for any recipient. Pass the complete email")
    for group in groups:
        action = _get_value(group, "Action").partition(" ")[0].lower()
        if (kind := _KINDS_BY_ACTION.get(action)) is None:
            continue  # The actions "relayed" and "expanded" do not indicate whether the email arrived.
        diagnostic = _get_value(group, "Diagnostic-Code")
        text = diagnostic.partition(";")[2].strip() or diagnostic
        code = _find_status_code(_get_value(group, "Status"), text)
        final = _parse_address(_get_value(group, "Final-Recipient"))
        original = _parse_address(_get_value(group, "Original-Recipient")) or final
        # If the email was forwarded, the bad address is the forwarding target, which may be one of several.
        is_direct = final in {original, ""}
        if action == "failed" and code in _BAD_ADDRESS_CODES and is_direct and not blames_sender_or_rate(text):
            kind = FeedbackKind.HARD_BOUNCE
        yield ReportEntry(original, kind, code, text)


def _find_status_code(status: str, diagnostic: str) -> str:
    """Return the enhanced status code. Exim reports only its class, as in 5.0.0, and quotes the code in the reply."""
    reported, quoted = (found[0] if (found := _STATUS_CODE.search(text)) else "" for text in (status, diagnostic))
    return quoted if quoted and reported in {"", f"{quoted[0]}.0.0"} else reported


def _parse_complaint(fields: Message, returned: Message) -> Iterator[ReportEntry]:
    feedback_type = _get_value(fields, "Feedback-Type").partition(" ")[0].lower()
    if not feedback_type:
        raise InvalidReportError("the report has no Feedback-Type field. Pass the complete email")
    if feedback_type != "abuse":
        return
    named = fields.get_all("Original-Rcpt-To", [])
    for value in named or [_get_value(returned, "To")]:
        yield ReportEntry(_parse_address(str(value)), FeedbackKind.COMPLAINT, feedback_type, is_inferred=not named)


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
    except (ValueError, OverflowError):
        return None
    return parsed if parsed <= datetime.now(UTC) else None
