"""The SendGrid provider, ``sendgrid://api-key@``. See docs/reference/providers/sendgrid.md."""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from outbox_mail.errors import ErrorClass, FailureScope
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.capability_check import require_supported_content
from outbox_mail.mail.providers.email_parts import AttachedFile, Contact, EmailParts, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.provider import ApiRejection, ApiRequest, HttpProvider, encode_base64, encode_json
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.text import make_printable

_METHOD: Final = re.compile(r"\bmethod=([A-Za-z]+)", re.IGNORECASE)


class SendGridProvider(HttpProvider):
    """Sends email through SendGrid's v3 Mail Send API, one email per request."""

    name = "sendgrid"
    capabilities = ProviderCapabilities(
        raw=False,
        empty_attachments=False,
        utf8_addresses=False,
        refused_headers=frozenset({"x-sg-id", "x-sg-eid"}),
        max_recipients=1000,
        max_bytes=30_000_000,
    )
    api = "https://api.sendgrid.com"
    rate_headers = "x-ratelimit"
    supports_forwarding = True
    smtp_only_headers = frozendict(
        {"X-SMTPAPI": "For categories, pass tags and set forward_tags=true in the provider URL. Otherwise use SMTP"}
    )
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            words="maximum credits exceeded",
            meaning="the plan is out of credits; free plans reset daily (UTC)",
            reach=FailureScope.ALL,
        ),
    )

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /v3/mail/send`` request."""
        parts = split_email(mail)
        require_supported_content(self.name, self.capabilities, parts)
        headers = {
            "Accept": "application/json",
            "Content-Type": "application/json",
            "Authorization": f"Bearer {self.options.key}",
        }
        payload = _build_payload(parts)
        if metadata := self.forwarding.build_metadata(mail):
            payload["custom_args"] = metadata
        if tags := self.forwarding.select_tags(mail):
            payload["categories"] = tags
        if mail.tracking is not None:
            payload["tracking_settings"] = {
                "click_tracking": {"enable": mail.tracking, "enable_text": mail.tracking},
                "open_tracking": {"enable": mail.tracking},
            }
        return ApiRequest("/v3/mail/send", headers, encode_json(payload))

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a SendGrid error response, or None if the email was accepted."""
        if answer.accepted:
            return None
        return self.classify_by_rules(
            answer, "", "; ".join(str(error.get("message")) for error in _get_response_errors(answer)) or answer.text
        )

    def illegal(self, mail: ComposedEmail, answer: HttpResponse) -> dict[str, RecipientOutcome]:
        """Return a refused outcome for each address that SendGrid reported as invalid.

        The dict is empty if the response also contains an error that is not about a recipient.
        """
        if answer.status != 400:
            return {}
        address_by_field = {
            f"personalizations.{index}.{kind}.{number}": contact["email"].lower()
            for index, personalization in enumerate(_build_personalizations(split_email(mail)))
            for kind, contacts in personalization.items()
            for number, contact in enumerate(contacts)
        }
        messages = {
            address_by_field.get(str(error.get("field")).removesuffix(".email"), ""): self.options.redact_secrets(
                str(error.get("message"))
            )
            for error in _get_response_errors(answer)
        }
        if "" in messages:
            return {}
        return {
            address: RecipientOutcome(RecipientState.REFUSED, "400", make_printable(messages[address.lower()]))
            for address in mail.recipients
            if address.lower() in messages
        }

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Return a result in which every recipient is accepted. Raises ``ProviderError`` unless the status is 202."""
        if answer.status != 202:
            raise self.build_unreadable_response_error(answer)
        return SendResult.all_accepted(mail.recipients, answer.headers.get("x-message-id"))


def _get_response_errors(answer: HttpResponse) -> list[dict[str, Any]]:
    errors = answer.object.get("errors")
    return [error for error in errors if isinstance(error, dict)] if isinstance(errors, list) else []


def _build_payload(parts: EmailParts) -> dict[str, Any]:
    payload: dict[str, Any] = {
        "personalizations": list(_build_personalizations(parts)),
        "from": _serialize_contact(parts.sender),
    }
    if len(parts.reply_to) == 1:
        payload["reply_to"] = _serialize_contact(parts.reply_to[0])
    elif parts.reply_to:
        payload["reply_to_list"] = [_serialize_contact(contact) for contact in parts.reply_to]
    payload["subject"] = parts.subject
    contents = (("text/plain", parts.text), ("text/html", parts.html), *_iter_invitation_content(parts))
    payload["content"] = [{"type": kind, "value": value} for kind, value in contents if value]
    if not payload["content"]:
        # SendGrid requires a body of at least one character.
        payload["content"] = [{"type": "text/plain", "value": " "}]
    if parts.files:
        payload["attachments"] = [_serialize_attachment(file) for file in parts.files]
    # SendGrid reserves Received, which an email has if it was parsed from a file.
    headers = {name: value for name, value in parts.headers if name.lower() != "received"}
    payload["headers"] = {**headers, "Message-ID": parts.message_id}
    return payload


def _iter_invitation_content(parts: EmailParts) -> Iterator[tuple[str, str]]:
    """Yield the content type and text of the email's calendar invitation, if it has one.

    The invitation is sent as an additional body because SendGrid rejects the ``method`` parameter on attachments. On
    a body, ``method`` is the only parameter that SendGrid allows.
    """
    if parts.invitation is not None and (method := _METHOD.search(parts.invitation.content_type)):
        yield f"text/calendar; method={method[1].upper()}", parts.invitation.data.decode("utf-8", "replace")


def _build_personalizations(parts: EmailParts) -> Iterator[dict[str, Any]]:
    """Yield the recipient groups for the ``personalizations`` field of a SendGrid request.

    All recipients normally share one group. SendGrid requires a ``to`` address in every group, so if there are only
    Bcc recipients, each recipient gets a separate group.
    """
    seen: set[str] = set()
    to, cc, bcc = (_deduplicate_contacts(seen, contacts) for contacts in (parts.to, parts.cc, parts.bcc))
    if not (to or cc):
        yield from ({"to": [_serialize_contact(contact)]} for contact in bcc)
        return
    lists = (("to", to or cc), ("cc", cc if to else ()), ("bcc", bcc))
    yield {name: [_serialize_contact(contact) for contact in contacts] for name, contacts in lists if contacts}


def _deduplicate_contacts(seen: set[str], contacts: Iterable[Contact]) -> list[Contact]:
    """Return the contacts whose addresses are not in the ``seen`` set, and add those addresses to the set.

    SendGrid rejects a request that lists an address twice, even if the case differs.
    """
    new = []
    for contact in contacts:
        if contact.address.lower() not in seen:
            seen.add(contact.address.lower())
            new.append(contact)
    return new


def _serialize_contact(contact: Contact) -> dict[str, str]:
    return {"email": contact.address, "name": contact.name} if contact.name else {"email": contact.address}


def _serialize_attachment(file: AttachedFile) -> dict[str, str]:
    fields = {"content": encode_base64(file.data), "filename": file.filename_with_extension, "type": file.media_type}
    if file.content_id:
        return fields | {"disposition": "inline", "content_id": file.content_id}
    return fields | {"disposition": "attachment"}
