"""The Brevo provider, ``brevo://api-key@``. See docs/reference/providers/brevo.md."""

import re
from contextlib import suppress
from html import escape
from typing import Any, Final

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.mail.headers.encoded_words import decode_words, encode_words
from outbox_mail.mail.providers.base import ComposedEmail, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.capability_check import build_unsupported_error, require_supported_content
from outbox_mail.mail.providers.email_parts import Contact, EmailParts, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.provider import (
    ApiRejection,
    ApiRequest,
    HttpProvider,
    derive_idempotency_token,
    encode_base64,
    encode_json,
)
from outbox_mail.mail.providers.template_syntax import escape_brevo_html, escape_brevo_text
from outbox_mail.net.http.response import HttpResponse

_MAX_NAME_LENGTH: Final = 70
_METADATA_HEADER: Final = "X-Mailin-custom"
_SEPARATORS: Final = re.compile(r'[()<>\[\]:;@\\," ]+')


class BrevoProvider(HttpProvider):
    """Sends email through Brevo's transactional API. Each request carries one email and an idempotency token."""

    name = "brevo"
    capabilities = ProviderCapabilities(
        idempotency_seconds=15 * 60,
        batch=1000,
        raw=False,
        keeps_message_id=False,
        inline_images=False,
        multiple_reply_to=False,
        hidden_only=False,
        utf8_addresses=False,
        max_recipients=99,
        max_bytes=20_000_000,
    )
    api = "https://api.brevo.com"
    rate_headers = "x-sib-ratelimit"
    supports_forwarding = True
    controls_tracking = False
    tracks_by_default = True
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("unauthorized", "permission_denied", "account_under_validation"),
            meaning="invalid API key, missing permission or unvalidated account",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("not_enough_credits",),
            meaning="the account is out of credits",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            # A retry would get the same response until the token expires, and would then send the email again.
            error_class=ErrorClass.PERMANENT,
            codes=("duplicate_parameter",),
            meaning="an earlier attempt was processed, and probably sent the email",
            hint="An earlier attempt was probably sent. Check the provider's activity log before resending the email",
            reach=FailureScope.ONE,
        ),
    )

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /v3/smtp/email`` request."""
        parts = split_email(mail)
        require_supported_content(self.name, self.capabilities, parts)
        for name, value in parts.headers:
            # Brevo sends these as 8-bit data, which servers reject or drop. It also decodes RFC 2047 encoded words
            # first.
            if not value.isascii() or "\\u" in value:
                raise build_unsupported_error(self.name, f"headers[{name!r}]", "non-ASCII characters in headers")
        payload = _build_payload(parts)
        payload["headers"]["idempotencyKey"] = str(derive_idempotency_token(mail, encode_json(payload)))
        # Brevo does not compare bodies, so the changes below need not affect the token.
        _shorten_long_names(payload)
        for attachment, file in zip(payload.get("attachment", ()), parts.files, strict=True):
            attachment["name"] = file.filename_with_extension
        payload |= {name: escape_brevo_text(payload[name]) for name in ("subject", "textContent") if name in payload}
        payload["htmlContent"] = escape_brevo_html(payload["htmlContent"])
        if tags := self.forwarding.select_tags(mail):
            payload["tags"] = tags
        metadata = self.forwarding.build_metadata(mail)
        if metadata and all(name.lower() != _METADATA_HEADER.lower() for name, _ in parts.headers):
            payload["headers"][_METADATA_HEADER] = encode_json(metadata).decode()
        headers = {"Accept": "application/json", "Content-Type": "application/json", "api-key": self.options.key}
        return ApiRequest("/v3/smtp/email", headers, encode_json(payload))

    def result(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert the response to a ``SendResult``, and report a repeated idempotency token as ``outcome_unknown``."""
        try:
            return super().result(mail, answer)
        except ProviderError as error:
            # Brevo does not document whether a rejected request uses up its token, so this is not an acceptance.
            if error.code == f"{self.name}_duplicate_parameter":
                error.code = "outcome_unknown"
            raise

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a Brevo error response, or None if the email was accepted."""
        if answer.accepted:
            return None
        code, message = (str(answer.object.get(name) or "") for name in ("code", "message"))
        return self.classify_by_rules(answer, code, message or answer.text)

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert a successful Brevo response to a ``SendResult`` in which every recipient is accepted."""
        id_ = answer.object.get("messageId")
        if not isinstance(id_, str) or not id_:
            raise self.build_unreadable_response_error(answer)
        return SendResult.all_accepted(mail.recipients, id_.strip("<>"))


def _build_payload(parts: EmailParts) -> dict[str, Any]:
    payload: dict[str, Any] = {
        "sender": _serialize_contact(parts.sender),
        "to": [_serialize_contact(contact) for contact in parts.to or parts.cc],
    }
    lists = (("cc", parts.cc if parts.to else ()), ("bcc", parts.bcc))
    payload |= {name: [_serialize_contact(contact) for contact in contacts] for name, contacts in lists if contacts}
    if parts.reply_to:
        # In Reply-To, Brevo sends such names as 8-bit data and shows encoded words literally, so omit the name.
        reply_to = parts.reply_to[0]
        payload["replyTo"] = _serialize_contact(
            reply_to._replace(name="") if _name_needs_encoding(reply_to) else reply_to
        )
    payload["subject"] = parts.subject
    payload["htmlContent"] = _convert_to_html(parts.text or "") if parts.html is None else parts.html
    if parts.text is not None:
        payload["textContent"] = parts.text
    if parts.files:
        payload["attachment"] = [{"name": file.filename, "content": encode_base64(file.data)} for file in parts.files]
    payload["headers"] = dict(parts.headers)
    return payload


def _serialize_contact(contact: Contact) -> dict[str, str]:
    name = " ".join(encode_words(contact.name, 0)) if _name_needs_encoding(contact) else contact.name
    return {"email": contact.address, "name": name} if name else {"email": contact.address}


def _shorten_long_names(payload: dict[str, Any]) -> None:
    """Make every display name in the payload fit Brevo's length limit, which applies to the encoded form."""
    for contact in (
        payload["sender"],
        payload.get("replyTo", {}),
        *(contact for name in ("to", "cc", "bcc") for contact in payload.get(name, ())),
    ):
        name = contact.get("name", "")
        if len(name) <= _MAX_NAME_LENGTH:
            continue
        with suppress(ValueError):
            name = decode_words(name) if name.startswith("=?") else name
        if not name.isascii():
            # Without punctuation, the name needs no encoding.
            name = _SEPARATORS.sub(" ", name.replace(".", "")).strip()
        contact["name"] = name[:_MAX_NAME_LENGTH].rstrip()


def _name_needs_encoding(contact: Contact) -> bool:
    """Return whether a display name must be RFC 2047 encoded for Brevo.

    Brevo drops an unencoded name that contains both non-ASCII characters and punctuation such as commas.
    """
    return contact.name_needs_quoting and not contact.name.isascii()


def _convert_to_html(text: str) -> str:
    """Convert plain text to HTML, which Brevo requires in every email."""
    return f'<div style="white-space: pre-wrap">{escape(text)}</div>'
