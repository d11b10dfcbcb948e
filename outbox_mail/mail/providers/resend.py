"""Resend: ``resend://api-key@``. Facts and their sources: docs/reference/providers/resend.md."""

from __future__ import annotations

from typing import Any, Final

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.attachments.validation import DEFAULT_CONTENT_TYPE, guessed_content_type
from outbox_mail.mail.providers.base import Capabilities, Composed, SendResult
from outbox_mail.mail.providers.capability_check import require_carriable
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.provider import (
    HttpProvider,
    Refusal,
    Request,
    base64_text,
    idempotency_token,
    json_bytes,
)
from outbox_mail.mail.providers.parts import File, Parts, parts_of
from outbox_mail.mail.providers.quota import QUOTA_SECONDS
from outbox_mail.net.http.response import Answer

_OTHER_NAMES: Final = {
    "application/ics": "text/calendar",
    "application/x-pdf": "application/pdf",
    "application/x-zip-compressed": "application/zip",
    "audio/mp3": "audio/mpeg",
    "image/jpg": "image/jpeg",
    "text/xml": "application/xml",
}
"""Other words for the types that extensions tell."""


class ResendProvider(HttpProvider):
    """Resend's API, one mail a request, with a token for each."""

    name = "resend"
    capabilities = Capabilities(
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
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("missing_api_key", "restricted_api_key", "invalid_api_key"),
            meaning="the key is missing, wrong or has no right to send",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("validation_error",),
            words="api key",
            meaning="the key is wrong",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=("daily_quota_exceeded",),
            meaning="the day's quota is spent; it comes back within 24 hours",
            pause_seconds=QUOTA_SECONDS,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("monthly_quota_exceeded",),
            meaning="the month's quota is spent",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.UNKNOWN,
            codes=("concurrent_idempotent_requests",),
            meaning="an earlier request for the same mail is under way",
        ),
    )

    def request(self, mail: Composed) -> Request:
        """``POST /emails``."""
        parts = parts_of(mail)
        require_carriable(self.name, self.capabilities, parts)
        body = json_bytes(_payload(parts))
        headers = {
            "Content-Type": "application/json",
            "Authorization": f"Bearer {self.options.key}",
            "Idempotency-Key": str(idempotency_token(mail, body)),
        }
        return Request("/emails", headers, body)

    def refusal(self, answer: Answer) -> Refusal | None:
        """By the error's name, else by status."""
        if answer.accepted:
            return None
        name, words = (str(answer.object.get(field) or "") for field in ("name", "message"))
        return self.judged(answer, name, words or answer.text)

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All."""
        id_ = answer.object.get("id")
        if not isinstance(id_, str) or not id_:
            raise self.unreadable(answer)
        return SendResult.all_accepted(mail.recipients, id_)


def _payload(parts: Parts) -> dict[str, Any]:
    payload: dict[str, Any] = {"from": str(parts.sender), "to": [str(contact) for contact in parts.to or parts.cc]}
    lists = (("cc", parts.cc if parts.to else ()), ("bcc", parts.bcc), ("reply_to", parts.reply_to))
    payload |= {name: [str(contact) for contact in contacts] for name, contacts in lists if contacts}
    payload["subject"] = parts.subject
    if parts.html is not None:
        payload["html"] = parts.html
    # Where there is none, Resend makes a text from the HTML unless it is given an empty one.
    payload["text"] = parts.text or ""
    if parts.headers:
        payload["headers"] = dict(parts.headers)
    if parts.files:
        payload["attachments"] = [_attachment(file) for file in parts.files]
    return payload


def _attachment(file: File) -> dict[str, str]:
    made = {"filename": file.filename, "content": base64_text(file.data), "content_type": _content_type(file)}
    return made | {"content_id": file.content_id} if file.content_id else made


def _content_type(file: File) -> str:
    """The file's type. Raises where its extension tells another: Resend takes such a mail, and never sends it."""
    told = guessed_content_type(file.filename)
    if told in {file.media_type, DEFAULT_CONTENT_TYPE}:
        return file.content_type
    if file.media_type == DEFAULT_CONTENT_TYPE or _OTHER_NAMES.get(file.media_type) == told:
        return told
    raise ProviderError(
        "not_supported",
        f"attachments: {file.filename} is said to be {file.media_type}, and its name says {told}. resend would take "
        "such a mail and never send it. Give the file its own type, or another name",
    )
