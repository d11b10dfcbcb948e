"""The Postmark provider, ``postmark://server-token@``. See docs/reference/providers/postmark.md."""

import re
from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ErrorClass, FailureScope, Overload, ProviderError, copy_error
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.capability_check import require_supported_content
from outbox_mail.mail.providers.email_parts import AttachedFile, EmailParts, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.options import parse_api_key, parse_http_options, reject_host_and_path
from outbox_mail.mail.providers.http.provider import ApiRejection, ApiRequest, HttpProvider, encode_base64, encode_json
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.text import make_printable

_INACTIVE_CODE: Final = "406"
_INVALID_RECIPIENT: Final = re.compile(r"(?:Invalid|Error parsing) '(?:To|Cc|Bcc)'", re.IGNORECASE)
_FIRST_SENTENCE: Final = re.compile(r"(.+?)\.(?:\s|$)", re.DOTALL)
_STREAM_PATTERN: Final = r"[A-Za-z0-9_-]{1,64}"
_STREAM_CODES: Final = ("1221", "1222", "1226", "1235", "1236")
_METADATA_PREFIX: Final = "x-pm-metadata-"
_HEADER_FIELDS: Final = frozendict(
    {
        "x-pm-message-stream": "MessageStream",
        "x-pm-tag": "Tag",
        "x-pm-trackopens": "TrackOpens",
        "x-pm-tracklinks": "TrackLinks",
    }
)


class PostmarkProvider(HttpProvider):
    """Sends email through Postmark's API, one email per request."""

    name = "postmark"
    capabilities = ProviderCapabilities(
        batch=500,
        raw=False,
        empty_attachments=False,
        utf8_addresses=False,
        recipient_outcomes=True,
        max_recipients=50,
        max_bytes=10_000_000,
    )
    api = "https://api.postmarkapp.com"
    supports_forwarding = True
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("10",),
            meaning="the server token is missing or wrong",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("400", "401"),
            meaning="the sender signature or domain is missing or unconfirmed",
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("300",),
            words="sender signature",
            meaning="the From address is not verified",
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("405",),
            meaning="the account has no credit left",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("412", "413"),
            meaning="the account is pending approval or not allowed to send",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=_STREAM_CODES,
            meaning="the message stream does not exist or is not an outbound stream",
            reach=FailureScope.ALL,
            hint="Check ?stream=… in the provider URL",
        ),
        ErrorRule(error_class=ErrorClass.UNAVAILABLE, codes=("100",), meaning="maintenance"),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE, codes=("429",), meaning="too many requests", overload=Overload.RATE
        ),
        ErrorRule(error_class=ErrorClass.PERMANENT, codes=("300",), meaning="an email field is invalid"),
        ErrorRule(error_class=ErrorClass.PERMANENT, codes=("402", "403", "409"), meaning="invalid JSON"),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            codes=(_INACTIVE_CODE,),
            meaning="every recipient is inactive",
            reach=FailureScope.ONE,
        ),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            codes=("411",),
            meaning="forbidden attachment type",
            reach=FailureScope.ONE,
        ),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            status=422,
            meaning="any other error, which may concern the account",
            reach=FailureScope.PERHAPS_ALL,
        ),
    )

    def __init__(self, options: HttpOptions, stream: str = "outbound", optional_stream: str | None = None) -> None:
        """Configure the provider with the ids of the message streams for all email, and for optional email."""
        super().__init__(options)
        self._stream, self._optional_stream = stream, optional_stream or stream

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``postmark://server-token@?stream=outbound``.

        Raises ``ConfigurationError`` if the URL is invalid.
        """
        parts = urlsplit(url)
        reject_host_and_path(parts)
        query = UrlOptions(parts)
        options = parse_http_options(query, cls.api, parse_api_key(parts))
        stream = query.text("stream", pattern=_STREAM_PATTERN) or "outbound"
        return cls(options, stream, query.text("optional_stream", pattern=_STREAM_PATTERN)).apply_remaining_options(
            query
        )

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /email`` request."""
        parts = split_email(mail)
        require_supported_content(self.name, self.capabilities, parts)
        headers = {
            "Accept": "application/json",
            "Content-Type": "application/json",
            "X-Postmark-Server-Token": self.options.key,
        }
        payload = _build_payload(parts, self._choose_stream(mail))
        if metadata := self.forwarding.build_metadata(mail):
            payload["Metadata"] = payload.get("Metadata", {}) | metadata
        if tags := self.forwarding.select_tags(mail, 1):
            payload["Tag"] = tags[0]
        if mail.tracking is not None:
            payload |= {"TrackOpens": mail.tracking, "TrackLinks": "HtmlAndText" if mail.tracking else "None"}
        return ApiRequest("/email", headers, encode_json(payload))

    def result(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert the response. An error about any stream but the main one does not suspend the provider."""
        try:
            return super().result(mail, answer)
        except ProviderError as error:
            if error.code.removeprefix(f"{self.name}_") not in _STREAM_CODES:
                raise
            stream = _read_instructions(split_email(mail)).get("MessageStream", self._choose_stream(mail))
            if stream == self._stream:
                raise
            problem = "the message stream does not exist or is not an outbound stream"
            if stream == self._optional_stream:
                message, error_class = f"{problem}. Check ?optional_stream=… in the provider URL", ErrorClass.OPERATOR
            else:
                message, error_class = f"{problem}. Check the X-PM-Message-Stream header", ErrorClass.PERMANENT
            raise copy_error(error, message=message, error_class=error_class, reach=FailureScope.ONE) from None

    def _choose_stream(self, mail: ComposedEmail) -> str:
        return self._optional_stream if mail.is_optional else self._stream

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a Postmark error response, or None if the email was accepted.

        The error is classified by its ``ErrorCode`` field, or by the HTTP status if that field is missing.
        """
        code = answer.object.get("ErrorCode")
        if answer.accepted and code in (0, None):
            return None
        if not isinstance(code, int):
            return self.classify_by_rules(answer, "", answer.text)
        return self.classify_by_rules(answer, str(code), str(answer.object.get("Message", "")))

    def illegal(self, mail: ComposedEmail, answer: HttpResponse) -> dict[str, RecipientOutcome]:
        """Return a refused outcome for the address that Postmark reported as invalid, if any.

        Postmark uses error code 300 for this, and names only one address per response.
        """
        message = str(answer.object.get("Message", ""))
        if answer.object.get("ErrorCode") != 300 or not _INVALID_RECIPIENT.match(message):
            return {}
        outcome = RecipientOutcome(RecipientState.REFUSED, "300", make_printable(self.options.redact_secrets(message)))
        return {address: outcome for address in mail.recipients if f"'{address.lower()}'" in message.lower()}

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Return a result in which every recipient is accepted, except those that Postmark reports as inactive."""
        message_id = answer.object.get("MessageID")
        if not isinstance(message_id, str) or not message_id:
            raise self.build_unreadable_response_error(answer)
        inactive = _parse_inactive_addresses(str(answer.object.get("Message", "")))
        success = RecipientOutcome(RecipientState.ACCEPTED)
        refused = RecipientOutcome(
            RecipientState.REFUSED, _INACTIVE_CODE, "Postmark has marked the address as inactive"
        )
        return SendResult(
            {address: refused if address.lower() in inactive else success for address in mail.recipients}, message_id
        )


def _parse_inactive_addresses(message: str) -> frozenset[str]:
    found = _FIRST_SENTENCE.match(message.partition("inactive addresses:")[2].lstrip())
    return frozenset(address.strip().lower() for address in found[1].split(",")) if found else frozenset()


def _build_payload(parts: EmailParts, stream: str) -> dict[str, Any]:
    payload: dict[str, Any] = {"From": str(parts.sender)}
    for name, contacts in (("To", parts.to), ("Cc", parts.cc), ("Bcc", parts.bcc), ("ReplyTo", parts.reply_to)):
        if contacts:
            payload[name] = ", ".join(map(str, contacts))
    payload["Subject"] = parts.subject
    if parts.text is not None:
        payload["TextBody"] = parts.text
    if parts.html is not None:
        payload["HtmlBody"] = parts.html
    # Without these headers, Postmark generates its own Message-ID.
    id_headers = (("Message-ID", parts.message_id), ("X-PM-KeepID", "true"))
    payload["Headers"] = [{"Name": name, "Value": value} for name, value in (*parts.headers, *id_headers)]
    if parts.files:
        payload["Attachments"] = [_serialize_attachment(file) for file in parts.files]
    payload["MessageStream"] = stream
    return payload | _read_instructions(parts)


def _read_instructions(parts: EmailParts) -> dict[str, Any]:
    """Return the fields that stand for the headers which only Postmark's SMTP server obeys."""
    fields: dict[str, Any] = {}
    for name, value in parts.headers:
        if name.lower().startswith(_METADATA_PREFIX):
            fields.setdefault("Metadata", {})[name[len(_METADATA_PREFIX) :]] = value
        elif field := _HEADER_FIELDS.get(name.lower()):
            fields[field] = value.lower() == "true" if field == "TrackOpens" else value
    return fields


def _serialize_attachment(file: AttachedFile) -> dict[str, str]:
    fields = {
        "Name": file.filename_with_extension,
        "Content": encode_base64(file.data),
        "ContentType": file.content_type,
    }
    return fields | {"ContentID": f"cid:{file.content_id}"} if file.content_id else fields
