"""Postmark: ``postmark://server-token@``. Facts and their sources: docs/reference/providers/postmark.md."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ErrorClass, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.capability_check import require_carriable
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.options import http_options, key_of, refuse_all_but_key
from outbox_mail.mail.providers.http.provider import HttpProvider, Refusal, Request, base64_text, json_bytes
from outbox_mail.mail.providers.parts import Contact, File, Parts, parts_of
from outbox_mail.mail.providers.url import Query
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer
from outbox_mail.text import printable

_INACTIVE: Final = "406"
_ILLEGAL_RECIPIENT: Final = re.compile(r"(?:Invalid|Error parsing) '(?:To|Cc|Bcc)'", re.IGNORECASE)
_FIRST_SENTENCE: Final = re.compile(r"(.+?)\.(?:\s|$)", re.DOTALL)


class PostmarkProvider(HttpProvider):
    """Postmark's e-mail API, one mail a request."""

    name = "postmark"
    capabilities = Capabilities(
        batch=500,
        raw=False,
        utf8_addresses=False,
        recipient_outcomes=True,
        max_recipients=50,
        max_bytes=10_000_000,
    )
    api = "https://api.postmarkapp.com"
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("10",),
            meaning="the server token is missing or wrong",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("400", "401"),
            meaning="the sender's signature or domain is missing, or not confirmed",
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("300",),
            words="sender signature",
            meaning="the sender is not verified",
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("405",),
            meaning="the account has no credit left",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("412", "413"),
            meaning="the account is pending, or may not send",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("1221", "1222", "1226", "1235", "1236"),
            meaning="the message stream is not there, or not for sending",
            reach=Reach.ALL,
            hint="Mend ?stream=… in the provider's URL",
        ),
        Rule(error_class=ErrorClass.UNAVAILABLE, codes=("100",), meaning="maintenance"),
        Rule(error_class=ErrorClass.UNAVAILABLE, codes=("429",), meaning="too many requests"),
        Rule(error_class=ErrorClass.PERMANENT, codes=("300",), meaning="a field of the mail is invalid"),
        Rule(error_class=ErrorClass.PERMANENT, codes=("402", "403", "409"), meaning="the JSON is not as it should be"),
        Rule(
            error_class=ErrorClass.PERMANENT, codes=(_INACTIVE,), meaning="every recipient is inactive", reach=Reach.ONE
        ),
        Rule(
            error_class=ErrorClass.PERMANENT,
            codes=("411",),
            meaning="an attachment of a type that it does not take",
            reach=Reach.ONE,
        ),
    )

    def __init__(self, options: HttpOptions, stream: str = "outbound") -> None:
        """``stream``: the message stream that mails go by."""
        super().__init__(options)
        self._stream = stream

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``postmark://server-token@?stream=outbound``; raises ``ConfigurationError``."""
        parts = urlsplit(url)
        refuse_all_but_key(parts)
        query = Query(parts)
        options = http_options(query, cls.api, key_of(parts))
        stream = query.text("stream", pattern=r"[A-Za-z0-9_-]{1,64}") or "outbound"
        query.refuse_the_rest()
        return cls(options, stream)

    def request(self, mail: Composed) -> Request:
        """``POST /email``."""
        parts = parts_of(mail)
        require_carriable(self.name, self.capabilities, parts)
        headers = {
            "Accept": "application/json",
            "Content-Type": "application/json",
            "X-Postmark-Server-Token": self.options.key,
        }
        return Request("/email", headers, json_bytes(_payload(parts, self._stream)))

    def refusal(self, answer: Answer) -> Refusal | None:
        """By ``ErrorCode``, which an acceptance may lack; else by status: a 403 in HTML comes from before the API."""
        code = answer.object.get("ErrorCode")
        if answer.accepted and code in (0, None):
            return None
        if not isinstance(code, int):
            return self.judged(answer, "", answer.text)
        return self.judged(answer, str(code), str(answer.object.get("Message", "")))

    def illegal(self, mail: Composed, answer: Answer) -> dict[str, RecipientOutcome]:
        """The one that error 300 names: it tells of one address at a time."""
        words = str(answer.object.get("Message", ""))
        if answer.object.get("ErrorCode") != 300 or not _ILLEGAL_RECIPIENT.match(words):
            return {}
        outcome = RecipientOutcome(State.REFUSED, "300", printable(self.options.scrub(words)))
        return {address: outcome for address in mail.recipients if f"'{address.lower()}'" in words.lower()}

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All but those whose addresses Postmark names as inactive in its words, which are in lower case."""
        message_id = answer.object.get("MessageID")
        if not isinstance(message_id, str) or not message_id:
            raise self.unreadable(answer)
        inactive = _inactive(str(answer.object.get("Message", "")))
        taken = RecipientOutcome(State.ACCEPTED)
        refused = RecipientOutcome(State.REFUSED, _INACTIVE, "Postmark holds the address for inactive")
        return SendResult(
            {address: refused if address.lower() in inactive else taken for address in mail.recipients}, message_id
        )


def _inactive(words: str) -> frozenset[str]:
    found = _FIRST_SENTENCE.match(words.partition("inactive addresses:")[2].lstrip())
    return frozenset(address.strip().lower() for address in found[1].split(",")) if found else frozenset()


def _payload(parts: Parts, stream: str) -> dict[str, Any]:
    payload: dict[str, Any] = {"From": str(parts.sender)}
    for name, contacts in (("To", parts.to), ("Cc", parts.cc), ("Bcc", parts.bcc), ("ReplyTo", parts.reply_to)):
        if contacts:
            payload[name] = _joined(contacts)
    payload["Subject"] = parts.subject
    if parts.text is not None:
        payload["TextBody"] = parts.text
    if parts.html is not None:
        payload["HtmlBody"] = parts.html
    # Else Postmark writes a Message-ID of its own.
    kept = (("Message-ID", parts.message_id), ("X-PM-KeepID", "true"))
    payload["Headers"] = [{"Name": name, "Value": value} for name, value in (*parts.headers, *kept)]
    if parts.files:
        payload["Attachments"] = [_attachment(file) for file in parts.files]
    payload["MessageStream"] = stream
    return payload


def _joined(contacts: Sequence[Contact]) -> str:
    return ", ".join(map(str, contacts))


def _attachment(file: File) -> dict[str, str]:
    made = {"Name": file.filename, "Content": base64_text(file.data), "ContentType": file.content_type}
    return made | {"ContentID": f"cid:{file.content_id}"} if file.content_id else made
