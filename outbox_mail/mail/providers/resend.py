"""The Resend provider, ``resend://api-key@``. See docs/reference/providers/resend.md."""

from typing import Any, Final

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.mail.attachments.validation import DEFAULT_CONTENT_TYPE, guess_content_type
from outbox_mail.mail.providers.base import ComposedEmail, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.capability_check import require_supported_content
from outbox_mail.mail.providers.email_parts import AttachedFile, EmailParts, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.provider import (
    ApiRejection,
    ApiRequest,
    HttpProvider,
    derive_idempotency_token,
    encode_base64,
    encode_json,
)
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.net.http.response import HttpResponse

_MEDIA_TYPE_ALIASES: Final = {
    "application/ics": "text/calendar",
    "application/x-pdf": "application/pdf",
    "application/x-zip-compressed": "application/zip",
    "audio/mp3": "audio/mpeg",
    "image/jpg": "image/jpeg",
    "text/xml": "application/xml",
}
"""Maps alternative names of media types, such as ``image/jpg``, to their standard names."""


class ResendProvider(HttpProvider):
    """Sends email through Resend's API. Each request carries one email and an idempotency token."""

    name = "resend"
    capabilities = ProviderCapabilities(
        idempotency_seconds=24 * 3600,
        batch=100,
        raw=False,
        keeps_message_id=False,
        hidden_only=False,
        utf8_addresses=False,
        max_recipients=50,
        max_bytes=40_000_000,
    )
    api = "https://api.resend.com"
    rate_headers = "ratelimit"
    supports_forwarding = True
    smtp_only_headers = frozendict({"Resend-Idempotency-Key": "Pass idempotency_key to enqueue() instead"})
    controls_tracking = False
    reuse_conflict_code = "invalid_idempotent_request"
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("missing_api_key", "restricted_api_key", "invalid_api_key"),
            meaning="the API key is missing, invalid or not permitted to send",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("validation_error",),
            words="api key",
            meaning="the API key is invalid",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=("daily_quota_exceeded",),
            meaning="the daily quota is exhausted and resets within 24 hours",
            pause_seconds=QUOTA_PAUSE_SECONDS,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("monthly_quota_exceeded",),
            meaning="the monthly quota is exhausted",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.UNKNOWN,
            codes=("concurrent_idempotent_requests",),
            meaning="an earlier request for the same email is in flight",
        ),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            codes=(reuse_conflict_code,),
            meaning="an earlier attempt had other forwarding or tracking settings",
            hint="An earlier attempt may have been sent. Check the provider's activity log before resending the email",
            reach=FailureScope.ONE,
        ),
    )

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /emails`` request."""
        parts = split_email(mail)
        require_supported_content(self.name, self.capabilities, parts)
        payload = _build_payload(parts)
        body = encode_json(payload)
        headers = {
            "Content-Type": "application/json",
            "Authorization": f"Bearer {self.options.key}",
            "Idempotency-Key": str(derive_idempotency_token(mail, body)),
        }
        if not (tags := self.forwarding.build_named_tags(mail)):
            return ApiRequest("/emails", headers, body)
        del body  # The body can be large, so release it before encoding another.
        payload["tags"] = [{"name": name, "value": value} for name, value in tags.items()]
        return ApiRequest(
            "/emails", headers, encode_json(payload), lambda: encode_json(_build_payload(split_email(mail)))
        )

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a Resend error response, or None if the email was accepted."""
        if answer.accepted:
            return None
        name, message = (str(answer.object.get(field) or "") for field in ("name", "message"))
        return self.classify_by_rules(answer, name, message or answer.text)

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert a successful Resend response to a ``SendResult`` in which every recipient is accepted."""
        id_ = answer.object.get("id")
        if not isinstance(id_, str) or not id_:
            raise self.build_unreadable_response_error(answer)
        return SendResult.all_accepted(mail.recipients, id_)


def _build_payload(parts: EmailParts) -> dict[str, Any]:
    payload: dict[str, Any] = {"from": str(parts.sender), "to": [str(contact) for contact in parts.to or parts.cc]}
    lists = (("cc", parts.cc if parts.to else ()), ("bcc", parts.bcc), ("reply_to", parts.reply_to))
    payload |= {name: [str(contact) for contact in contacts] for name, contacts in lists if contacts}
    payload["subject"] = parts.subject
    if parts.html is not None:
        payload["html"] = parts.html
    # An empty string stops Resend from generating a text body from the HTML.
    payload["text"] = parts.text or ""
    if parts.headers:
        payload["headers"] = dict(parts.headers)
    if parts.files:
        payload["attachments"] = [_serialize_attachment(file) for file in parts.files]
    return payload


def _serialize_attachment(file: AttachedFile) -> dict[str, str]:
    fields = {
        # Not filename_with_extension: a retry by another release must send the same body to be deduplicated.
        "filename": file.filename,
        "content": encode_base64(file.data),
        "content_type": _resolve_content_type(file),
    }
    return fields | {"content_id": file.content_id} if file.content_id else fields


def _resolve_content_type(file: AttachedFile) -> str:
    """Return the content type to declare to Resend for an attachment.

    Raises ``ProviderError`` if the content type conflicts with the file extension, because Resend would accept the
    email but never send it.
    """
    guessed = guess_content_type(file.filename)
    if guessed in {file.media_type, DEFAULT_CONTENT_TYPE}:
        return file.content_type
    if file.media_type == DEFAULT_CONTENT_TYPE or _MEDIA_TYPE_ALIASES.get(file.media_type) == guessed:
        return guessed
    raise ProviderError(
        "not_supported",
        f"attachments: {file.filename} is declared as {file.media_type}, but its extension implies {guessed}. "
        "The Resend API would accept the email but never send it. Change the content type or the file name",
    )
