"""Brevo: ``brevo://api-key@``. Facts and their sources: docs/reference/providers/brevo.md."""

from __future__ import annotations

from html import escape
from typing import Any

from outbox_mail.errors import ErrorClass, Reach
from outbox_mail.mail.headers.encoded_words import encoded_words
from outbox_mail.mail.providers.base import Capabilities, Composed, SendResult
from outbox_mail.mail.providers.capability_check import require_carriable, unsupported
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.provider import (
    HttpProvider,
    Refusal,
    Request,
    base64_text,
    idempotency_token,
    json_bytes,
)
from outbox_mail.mail.providers.parts import Contact, Parts, parts_of
from outbox_mail.net.http.response import Answer


class BrevoProvider(HttpProvider):
    """Brevo's transactional API, one mail a request, with a token for each."""

    name = "brevo"
    capabilities = Capabilities(
        idempotency_seconds=15 * 60,
        batch=1000,
        raw=False,
        keeps_message_id=False,
        inline_images=False,
        hidden_only=False,
        utf8_addresses=False,
        max_recipients=99,
        max_bytes=20_000_000,
    )
    api = "https://api.brevo.com"
    rate_headers = "x-sib-ratelimit"
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("unauthorized", "permission_denied", "account_under_validation"),
            meaning="the key, its permissions or the account",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR, codes=("not_enough_credits",), meaning="no credit is left", reach=Reach.ALL
        ),
        Rule(
            error_class=ErrorClass.UNKNOWN,
            codes=("duplicate_parameter",),
            meaning="the mail's token was here before, and nothing says what became of it",
        ),
    )

    def request(self, mail: Composed) -> Request:
        """``POST /v3/smtp/email``."""
        parts = parts_of(mail)
        require_carriable(self.name, self.capabilities, parts)
        if len(parts.reply_to) > 1:
            raise unsupported(self.name, "reply_to", "several of them; name one")
        for name, value in parts.headers:
            # It would send them as 8-bit data, which servers refuse or lose. Encoded words it decodes first.
            if not value.isascii() or "\\u" in value:
                raise unsupported(self.name, f"headers[{name!r}]", "letters outside ASCII in header fields")
        payload = _payload(parts)
        payload["headers"]["idempotencyKey"] = str(idempotency_token(mail, json_bytes(payload)))
        headers = {"Accept": "application/json", "Content-Type": "application/json", "api-key": self.options.key}
        return Request("/v3/smtp/email", headers, json_bytes(payload))

    def refusal(self, answer: Answer) -> Refusal | None:
        """By the error's code, else by status."""
        if answer.accepted:
            return None
        code, words = (str(answer.object.get(name) or "") for name in ("code", "message"))
        return self.judged(answer, code, words or answer.text)

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All."""
        id_ = answer.object.get("messageId")
        if not isinstance(id_, str) or not id_:
            raise self.unreadable(answer)
        return SendResult.all_accepted(mail.recipients, id_.strip("<>"))


def _payload(parts: Parts) -> dict[str, Any]:
    payload: dict[str, Any] = {
        "sender": _contact(parts.sender),
        "to": [_contact(contact) for contact in parts.to or parts.cc],
    }
    lists = (("cc", parts.cc if parts.to else ()), ("bcc", parts.bcc))
    payload |= {name: [_contact(contact) for contact in contacts] for name, contacts in lists if contacts}
    if parts.reply_to:
        # Of names that it drops elsewhere it makes 8-bit data here, and shows encoded words as they are.
        reply_to = parts.reply_to[0]
        payload["replyTo"] = _contact(reply_to._replace(name="") if _is_dropped(reply_to) else reply_to)
    payload["subject"] = parts.subject
    payload["htmlContent"] = _html_of(parts.text or "") if parts.html is None else parts.html
    if parts.text is not None:
        payload["textContent"] = parts.text
    if parts.files:
        payload["attachment"] = [{"name": file.filename, "content": base64_text(file.data)} for file in parts.files]
    payload["headers"] = dict(parts.headers)
    return payload


def _contact(contact: Contact) -> dict[str, str]:
    name = " ".join(encoded_words(contact.name, 0)) if _is_dropped(contact) else contact.name
    return {"email": contact.address, "name": name} if name else {"email": contact.address}


def _is_dropped(contact: Contact) -> bool:
    """Whether Brevo drops the name unless it is encoded: one with letters outside ASCII and a comma or the like."""
    return contact.has_specials and not contact.name.isascii()


def _html_of(text: str) -> str:
    """A text as HTML, which Brevo wants in every mail."""
    return f'<div style="white-space: pre-wrap">{escape(text)}</div>'
