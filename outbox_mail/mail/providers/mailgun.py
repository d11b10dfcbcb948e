"""Mailgun: ``mailgun://api-key@domain``. Facts and their sources: docs/reference/providers/mailgun.md."""

from __future__ import annotations

import re
from dataclasses import replace
from hashlib import sha256
from typing import Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ConfigurationError, ErrorClass, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, SendResult
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.options import http_options, key_of
from outbox_mail.mail.providers.http.provider import HttpProvider, Refusal, Request, base64_text
from outbox_mail.mail.providers.quota import QUOTA_SECONDS
from outbox_mail.mail.providers.url import Query, refuse_path
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer

_APIS: Final = {"us": "https://api.mailgun.net", "eu": "https://api.eu.mailgun.net"}
_UNTIL: Final = re.compile(r"try again after (.{10,40})")
_DOMAIN: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9-]+)+")


class MailgunProvider(HttpProvider):
    """Mailgun's API for raw mails, one a request."""

    name = "mailgun"
    capabilities = Capabilities(utf8_addresses=False, max_recipients=1000, max_bytes=25_000_000)
    api = _APIS["us"]
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            status=404,
            words="domain not found",
            meaning="the account has no such domain in this region",
            hint="Mend the domain behind the key, or say where it was made: ?region=eu, ?region=us",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            status=200,
            words="mailgun magnificent api",
            meaning="the address is not that of the API",
            hint="Mend ?api=… in the provider's URL",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.UNAVAILABLE,
            status=420,
            meaning="the domain's limit is reached; the answer says until when",
            pause_seconds=QUOTA_SECONDS,
        ),
    )

    def __init__(self, options: HttpOptions, domain: str) -> None:
        """``domain``: the account's domain that mails go out by."""
        super().__init__(options)
        self._path = f"/v3/{domain}/messages.mime"

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``mailgun://api-key@domain?region=us``; raises ``ConfigurationError``."""
        parts = urlsplit(url)
        refuse_path(parts)
        domain = parts.netloc.rpartition("@")[2]
        if not _DOMAIN.fullmatch(domain):
            raise ConfigurationError("provider URL: name the domain behind the key: mailgun://key@mg.example.com")
        query = Query(parts)
        region = query.choice("region", list(_APIS), "us")
        options = http_options(query, _APIS[region], key_of(parts))
        query.refuse_the_rest()
        return cls(options, domain)

    def request(self, mail: Composed) -> Request:
        """``POST /v3/<domain>/messages.mime``, a form with recipients and the mail's bytes."""
        # The same mail must give the same request, and the boundary must not be in it.
        boundary = f"form-{sha256(mail.data).hexdigest()[:40]}".encode()
        fields = [b'"to"\r\n\r\n%b' % address.encode() for address in mail.recipients]
        fields.append(b'"message"; filename="message.eml"\r\nContent-Type: message/rfc822\r\n\r\n%b' % mail.data)
        body = b"".join(
            [
                *(b"--%b\r\nContent-Disposition: form-data; name=%b\r\n" % (boundary, field) for field in fields),
                b"--%b--\r\n" % boundary,
            ]
        )
        headers = {
            "Content-Type": f"multipart/form-data; boundary={boundary.decode()}",
            "Authorization": f"Basic {base64_text(f'api:{self.options.key}'.encode())}",
        }
        return Request(self._path, headers, body)

    def refusal(self, answer: Answer) -> Refusal | None:
        """By words and status. Another 404 with JSON may pass: their system agrees with itself only after a while."""
        if answer.accepted and answer.object.get("id"):
            return None
        words = str(answer.object.get("message") or answer.text)
        refusal = self.judged(answer, "", words)
        if answer.accepted:
            return refusal if refusal.hint else None
        if answer.status == 404 and answer.object and not refusal.hint:
            return replace(refusal, error_class=ErrorClass.TRANSIENT, reach=None)
        if told := _UNTIL.search(answer.strip_echoes(words)):
            return replace(refusal, pause_seconds=answer.seconds_until(told[1]) or refusal.pause_seconds)
        return refusal

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All."""
        id_ = answer.object.get("id")
        if not isinstance(id_, str) or not id_:
            raise self.unreadable(answer)
        return SendResult.all_accepted(mail.recipients, id_.strip("<>"))
