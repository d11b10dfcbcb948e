"""SparkPost: ``sparkpost://api-key@``. Facts and their sources: docs/reference/providers/sparkpost.md."""

from __future__ import annotations

from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.options import http_options, key_of, refuse_all_but_key
from outbox_mail.mail.providers.http.provider import HttpProvider, Refusal, Request, idempotency_token, json_bytes
from outbox_mail.mail.providers.parts import parts_of
from outbox_mail.mail.providers.quota import QUOTA_SECONDS
from outbox_mail.mail.providers.url import Query
from outbox_mail.net.http.response import Answer
from outbox_mail.text import printable

_APIS: Final = {"us": "https://api.sparkpost.com", "eu": "https://api.eu.sparkpost.com"}


class SparkPostProvider(HttpProvider):
    """SparkPost's Transmissions API with raw mails, one a request, with a token for each."""

    name = "sparkpost"
    capabilities = Capabilities(
        idempotency_seconds=24 * 3600,
        keeps_message_id=False,
        utf8_addresses=False,
        max_bytes=20_000_000,
    )
    api = _APIS["us"]
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("7000", "7001"),
            meaning="the sending domain is not configured, or blocked",
        ),
        Rule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=("2101", "2102"),
            meaning="the hour's or day's limit is reached; it comes back little by little",
            pause_seconds=QUOTA_SECONDS,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            status=420,
            meaning="the month's or the sandbox's limit is reached",
            reach=Reach.ALL,
        ),
        Rule(error_class=ErrorClass.UNAVAILABLE, codes=("1502",), meaning="it has no resources for now"),
        Rule(
            error_class=ErrorClass.UNKNOWN,
            status=409,
            codes=("1601",),
            meaning="an earlier request for the same mail is under way",
        ),
    )

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``sparkpost://api-key@?region=us``; raises ``ConfigurationError``."""
        parts = urlsplit(url)
        refuse_all_but_key(parts)
        query = Query(parts)
        region = query.choice("region", list(_APIS), "us")
        options = http_options(query, _APIS[region], key_of(parts))
        query.refuse_the_rest()
        return cls(options)

    def request(self, mail: Composed) -> Request:
        """``POST /api/v1/transmissions``."""
        try:
            data = mail.data.decode()
        except UnicodeDecodeError:
            raise ProviderError(
                "8bitmime_not_supported",
                "the mail has 8-bit data that is no UTF-8, and sparkpost takes it as JSON only. Encode it as base64",
            ) from None
        body = json_bytes(
            {
                # The mail is finished: braces in it are braces.
                "options": {"transactional": True, "perform_substitutions": False},
                "recipients": _recipients(mail),
                "content": {"email_rfc822": data},
            }
        )
        headers = {
            "Content-Type": "application/json",
            "Authorization": self.options.key,
            "Idempotency-Key": str(idempotency_token(mail, body)),
        }
        return Request("/api/v1/transmissions", headers, body)

    def refusal(self, answer: Answer) -> Refusal | None:
        """By the first error's code, else by status."""
        if answer.accepted or _results(answer):
            return None
        error = _first(answer.object.get("errors"))
        words = " ".join(str(error[name]) for name in ("message", "description") if error.get(name))
        return self.judged(answer, str(error.get("code") or ""), words or answer.text)

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All but those whom it rejected: it counts them, and names them in its errors, if at all."""
        results = _results(answer)
        if not results:
            raise self.unreadable(answer)
        count = results.get("total_rejected_recipients")
        count = count if isinstance(count, int) else 0
        if results.get("total_accepted_recipients") == 0:
            named = dict.fromkeys(mail.recipients, "SparkPost accepted no recipient")
        else:
            named = _named(mail, results.get("rcpt_to_errors"))
        taken = RecipientOutcome(State.ACCEPTED)
        return SendResult(
            {
                address: RecipientOutcome(State.REFUSED, "rejected", named[address]) if address in named else taken
                for address in mail.recipients
            },
            results["id"],
            remark=f"SparkPost rejected {count} of {len(mail.recipients)} recipients, and does not name all"
            if count > len(named)
            else None,
        )


def _results(answer: Answer) -> dict[str, Any]:
    """What it says of a mail that it took; errors may stand beside it."""
    results = answer.object.get("results")
    return results if isinstance(results, dict) and isinstance(results.get("id"), str) else {}


def _named(mail: Composed, errors: Any) -> dict[str, str]:
    """The recipients whose addresses stand in the words of ``errors``."""
    listed = errors if isinstance(errors, list) else []
    told = [printable(str(error.get("description"))) for error in listed if isinstance(error, dict)]
    return {address: words for words in told for address in mail.recipients if address.lower() in words.lower().split()}


def _recipients(mail: Composed) -> list[dict[str, Any]]:
    parts = parts_of(mail)
    shown = ", ".join(contact.address for contact in (*parts.to, *parts.cc))
    # What the reader sees as To where it is not the recipient alone: those hidden see it, and nobody sees them.
    extra = {"header_to": shown} if shown else {}
    return [{"address": {"email": address, **extra}} for address in mail.recipients]


def _first(errors: Any) -> dict[str, Any]:
    first = errors[0] if isinstance(errors, list) and errors else None
    return first if isinstance(first, dict) else {}
