"""SendGrid: ``sendgrid://api-key@``. Facts and their sources: docs/reference/providers/sendgrid.md."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from outbox_mail.errors import ErrorClass, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.capability_check import require_carriable
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.provider import HttpProvider, Refusal, Request, base64_text, json_bytes
from outbox_mail.mail.providers.parts import Contact, File, Parts, parts_of
from outbox_mail.net.http.response import Answer
from outbox_mail.text import printable

_METHOD: Final = re.compile(r"\bmethod=([A-Za-z]+)", re.IGNORECASE)


class SendGridProvider(HttpProvider):
    """SendGrid's v3 Mail Send API, one mail a request."""

    name = "sendgrid"
    capabilities = Capabilities(
        raw=False,
        utf8_addresses=False,
        refused_headers=frozenset({"x-sg-id", "x-sg-eid"}),
        max_recipients=1000,
        max_bytes=30_000_000,
    )
    api = "https://api.sendgrid.com"
    rate_headers = "x-ratelimit"
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            words="maximum credits exceeded",
            meaning="the plan's credits are spent; those of a free plan come back with the next day (UTC)",
            reach=Reach.ALL,
        ),
    )

    def request(self, mail: Composed) -> Request:
        """``POST /v3/mail/send``."""
        parts = parts_of(mail)
        require_carriable(self.name, self.capabilities, parts)
        headers = {
            "Accept": "application/json",
            "Content-Type": "application/json",
            "Authorization": f"Bearer {self.options.key}",
        }
        return Request("/v3/mail/send", headers, json_bytes(_payload(parts)))

    def refusal(self, answer: Answer) -> Refusal | None:
        """By status; the words are those of its list of errors, where there is one."""
        if answer.accepted:
            return None
        return self.judged(answer, "", "; ".join(str(error.get("message")) for error in _errors(answer)) or answer.text)

    def illegal(self, mail: Composed, answer: Answer) -> dict[str, RecipientOutcome]:
        """Those whose places in the request its errors name, if they name nothing else."""
        if answer.status != 400:
            return {}
        places = {
            f"personalizations.{index}.{kind}.{number}": contact["email"].lower()
            for index, one in enumerate(_personalizations(parts_of(mail)))
            for kind, contacts in one.items()
            for number, contact in enumerate(contacts)
        }
        told = {
            places.get(str(error.get("field")).removesuffix(".email"), ""): self.options.scrub(
                str(error.get("message"))
            )
            for error in _errors(answer)
        }
        if "" in told:
            return {}
        return {
            address: RecipientOutcome(State.REFUSED, "400", printable(told[address.lower()]))
            for address in mail.recipients
            if address.lower() in told
        }

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All: a 202 has no body, and its status says all there is."""
        if answer.status != 202:
            raise self.unreadable(answer)
        return SendResult.all_accepted(mail.recipients, answer.headers.get("x-message-id"))


def _errors(answer: Answer) -> list[dict[str, Any]]:
    errors = answer.object.get("errors")
    return [error for error in errors if isinstance(error, dict)] if isinstance(errors, list) else []


def _payload(parts: Parts) -> dict[str, Any]:
    payload: dict[str, Any] = {"personalizations": list(_personalizations(parts)), "from": _contact(parts.sender)}
    if len(parts.reply_to) == 1:
        payload["reply_to"] = _contact(parts.reply_to[0])
    elif parts.reply_to:
        payload["reply_to_list"] = [_contact(contact) for contact in parts.reply_to]
    payload["subject"] = parts.subject
    contents = (("text/plain", parts.text), ("text/html", parts.html), *_invitation(parts))
    payload["content"] = [{"type": kind, "value": value} for kind, value in contents if value]
    if parts.files:
        payload["attachments"] = [_attachment(file) for file in parts.files]
    payload["headers"] = {**dict(parts.headers), "Message-ID": parts.message_id}
    return payload


def _invitation(parts: Parts) -> Iterator[tuple[str, str]]:
    """The invitation beside text and HTML: of attachments SendGrid takes no ``method``, and only that one here."""
    if parts.invitation is not None and (method := _METHOD.search(parts.invitation.content_type)):
        yield f"text/calendar; method={method[1].upper()}", parts.invitation.data.decode("utf-8", "replace")


def _personalizations(parts: Parts) -> Iterator[dict[str, Any]]:
    """One for all; where only hidden recipients are left, one for each, since every one must have a ``to``."""
    named: set[str] = set()
    to, cc, bcc = (_not_in(named, contacts) for contacts in (parts.to, parts.cc, parts.bcc))
    if not (to or cc):
        yield from ({"to": [_contact(contact)]} for contact in bcc)
        return
    lists = (("to", to or cc), ("cc", cc if to else ()), ("bcc", bcc))
    yield {name: [_contact(contact) for contact in contacts] for name, contacts in lists if contacts}


def _not_in(named: set[str], contacts: Iterable[Contact]) -> list[Contact]:
    """Those whose addresses are not ``named`` before: SendGrid refuses one that stands twice, whatever its case."""
    new = []
    for contact in contacts:
        if contact.address.lower() not in named:
            named.add(contact.address.lower())
            new.append(contact)
    return new


def _contact(contact: Contact) -> dict[str, str]:
    return {"email": contact.address, "name": contact.name} if contact.name else {"email": contact.address}


def _attachment(file: File) -> dict[str, str]:
    made = {"content": base64_text(file.data), "filename": file.filename, "type": file.media_type}
    if file.content_id:
        return made | {"disposition": "inline", "content_id": file.content_id}
    return made | {"disposition": "attachment"}
