"""The base of providers with an HTTP API: a new one says what to post, and what an answer means."""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from binascii import b2a_base64
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, Self
from urllib.parse import urlsplit
from uuid import UUID, uuid5

from outbox_mail.config.toml_table import within
from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, Deadline, RecipientOutcome, SendResult
from outbox_mail.mail.providers.capability_check import send_to_others
from outbox_mail.mail.providers.http.error_rules import Rule, first_fitting
from outbox_mail.mail.providers.http.options import http_options, key_of, refuse_all_but_key
from outbox_mail.mail.providers.http.statuses import rule_of_status
from outbox_mail.mail.providers.response_redaction import EchoFilter
from outbox_mail.mail.providers.url import Query
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer, pause_seconds, wait_seconds
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.text import printable

_LONGEST_ID: Final = 200
_CODE: Final = re.compile(r"[^a-z0-9]+")


@dataclass(frozen=True, slots=True)
class Request:
    """What to post for one mail."""

    path: str
    """Behind the API's base, with its slash."""
    headers: Mapping[str, str]
    body: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Refusal:
    """What an answer other than acceptance means. ``code`` is the API's own, ``text`` its words."""

    error_class: ErrorClass
    code: str
    text: str
    pause_seconds: float = 0.0
    """The account sends too much, and all its mail had better wait so long; for what status and headers don't tell."""
    reach: Reach | None = None
    """How many mails would meet the same; None: as its class says."""
    hint: str = ""
    """What whoever runs the service can do about it."""


class HttpProvider(ABC):
    """Posts each mail to an API. One instance serves all threads; it keeps connections of its own process only."""

    name: str
    capabilities: Capabilities
    api: str
    """Where its paths begin, unless the URL says ``?api=…``."""
    rate_headers: str | None = None
    """How the names of its headers begin, in lower case, that say what is left of its limit: behind it stand
    ``-remaining`` and ``-reset``."""
    rules: tuple[Rule, ...] = ()
    """What its refusals mean where they say more than their status. The first that fits counts."""

    def __init__(self, options: HttpOptions) -> None:
        """Opens nothing yet. Raises ``ConfigurationError`` when ``ca_file`` can't be read."""
        self.options = options
        with within("provider URL: "):
            self._client = HttpClient(options)

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``<scheme>://key@``; raises ``ConfigurationError``."""
        parts = urlsplit(url)
        refuse_all_but_key(parts)
        query = Query(parts)
        options = http_options(query, cls.api, key_of(parts))
        query.refuse_the_rest()
        return cls(options)

    def send(self, mail: Composed, deadline: Deadline) -> SendResult:
        """Post ``mail`` before ``deadline``, whatever the server does.

        Raises ``ProviderError`` as ``HttpClient.post`` does; coded ``<name>_<code of the API, or status>`` when the API
        refuses the whole mail; ``outcome_unknown`` when it accepts in words that can't be read. The API's words are in
        texts, bounded and cleaned, without the key. Where it refuses the mail for some addresses and names them, the
        others are served without these.
        """
        with guard_unsent():
            request = self.request(mail)
        answer = self._client.post(self.options.api + request.path, request.headers, request.body, deadline)
        illegal = {} if answer.accepted else self.illegal(mail, answer)
        if 0 < len(illegal) < len(mail.recipients):
            return send_to_others(illegal, mail, lambda others: self.send(others, deadline))
        return self.result(mail, answer)

    def illegal(self, mail: Composed, answer: Answer) -> Mapping[str, RecipientOutcome]:  # noqa: ARG002 - for others
        """The recipients for whose addresses alone the API refused ``mail``, where it names them."""
        return {}

    def result(self, mail: Composed, answer: Answer) -> SendResult:
        """What ``answer`` means for ``mail``; raises ``ProviderError``."""
        answer = replace(answer, strip_echoes=EchoFilter(mail).strip)
        refusal = self.refusal(answer)
        if refusal is not None:
            raise self._error(answer, refusal)
        result = self.accepted(mail, answer)
        # It is stored along with the acceptance, which must not fail for what a server writes.
        return replace(
            result,
            provider_message_id=printable(result.provider_message_id or "")[:_LONGEST_ID] or None,
            pause_seconds=pause_seconds(answer, self.rate_headers),
        )

    def close(self) -> None:
        """Close all connections that are not in use."""
        self._client.close()

    @abstractmethod
    def request(self, mail: Composed) -> Request:
        """What to post. The same mail must give the same bytes: they may be sent again with the same token.

        Raises a permanent ``ProviderError`` for what the provider can't carry.
        """

    @abstractmethod
    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """Each recipient's outcome. Raises ``unreadable()`` when the answer does not say that the mail was taken."""

    def refusal(self, answer: Answer) -> Refusal | None:
        """Why the mail was not taken, or None when it was."""
        return None if answer.accepted else self.judged(answer, "", answer.text)

    def judged(self, answer: Answer, code: str, words: str) -> Refusal:
        """The refusal that ``answer`` is, by ``rules``, else by status.

        ``code`` and ``words`` are the API's own; without a code of its own the status takes its place in the error's.
        """
        rule = first_fitting(self.rules, answer.status, code, answer.strip_echoes(words))
        if rule is not None:
            return Refusal(rule.error_class, code, words, rule.pause_seconds, rule.reach, rule.hint)
        if answer.accepted:
            return Refusal(ErrorClass.PERMANENT, code, words, reach=Reach.PERHAPS_ALL)
        by_status = rule_of_status(answer.status)
        return Refusal(by_status.error_class, code, words, reach=by_status.reach)

    def unreadable(self, answer: Answer) -> ProviderError:
        """The error for an answer of 2xx that is not what the API documents: a mail may have been taken, or not."""
        return ProviderError(
            "outcome_unknown",
            f"{self.name} answered {answer.status} without the words that it documents: the mail may have been taken",
            error_class=ErrorClass.UNKNOWN,
        )

    def _error(self, answer: Answer, refusal: Refusal) -> ProviderError:
        code = _CODE.sub("_", str(refusal.code).lower())[:60].strip("_") or str(answer.status)
        pause = None
        if refusal.error_class in {ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE}:
            # Not for what an operator has to do something about.
            pause = max(pause_seconds(answer, self.rate_headers) or 0.0, refusal.pause_seconds) or None
        words = printable(self.options.scrub(str(refusal.text)))
        told = f"{self.name} answered {answer.status}: {words}" if words else f"{self.name} answered {answer.status}"
        return ProviderError(
            f"{self.name}_{code}",
            f"{told.rstrip('.')}. {refusal.hint}" if refusal.hint else told,
            error_class=refusal.error_class,
            retry_after_seconds=wait_seconds(answer, self.rate_headers and f"{self.rate_headers}-reset"),
            pause_seconds=pause,
            reach=refusal.reach,
        )


def json_bytes(value: Any) -> bytes:
    """JSON whose bytes follow from ``value`` alone, keys in their order."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")


def base64_text(data: bytes) -> str:
    """Base64 on one line."""
    return b2a_base64(data, newline=False).decode()


def idempotency_token(mail: Composed, content: bytes) -> UUID:
    """The token of a mail for providers that take one: the same for the same row and content.

    With another content, such as after the template was mended or when fewer recipients are left, it is another one:
    providers refuse a token that comes with other bytes than before.
    """
    return uuid5(mail.id, sha256(content).hexdigest())
