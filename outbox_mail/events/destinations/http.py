"""Events to an HTTP endpoint: CloudEvents, signed as Standard Webhooks has it.

What a receiver gets: docs/reference/event-format.md.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, Self
from urllib.parse import SplitResult, quote, urlsplit

from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach
from outbox_mail.events.cloudevents import CONTENT_TYPE, envelope
from outbox_mail.events.destinations.base import Capabilities
from outbox_mail.events.destinations.ssrf import read_allowed
from outbox_mail.events.event import Outgoing
from outbox_mail.events.signing import check_secret, sign
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer, StatusRule, first_rule, wait_seconds
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.text import printable, without

STATUSES: Final = (
    StatusRule("408 425 429 502 503 504", ErrorClass.UNAVAILABLE, "too busy, or not there: its events wait"),
    StatusRule("520 521 522 523 524 525 526 530", ErrorClass.UNAVAILABLE, "a gateway did not reach the receiver"),
    StatusRule("401 402 403 407", ErrorClass.OPERATOR, "secret, credit or permission", Reach.ALL),
    StatusRule("404 405 410 421 426", ErrorClass.OPERATOR, "a wrong URL, or one that is given up", Reach.ALL),
    StatusRule("3xx", ErrorClass.OPERATOR, "no redirect is followed: write the new URL into the file", Reach.ALL),
    StatusRule("400 406 415", ErrorClass.PERMANENT, "it can't be read; perhaps no event can", Reach.PERHAPS_ALL),
    StatusRule("4xx", ErrorClass.PERMANENT, "this event is refused"),
    StatusRule("5xx", ErrorClass.TRANSIENT, "the receiver's fault, perhaps with this event alone"),
)
"""The first that fits counts. A receiver knows an event that comes again by its id, so a gateway's silence (502, 504)
leaves no doubt that would matter.

All requests have one form. So a 400 may be about all of them: the secret is wrong, or a release over there is broken.
When a receiver answers it to many entities one after the other, in the same words, the core holds it and takes back
what it refused. Else each event would become a dead letter and stop its entity. A 422 or 409 is about what one event
says: however many come in a row, other entities don't wait for them.
"""

_OURS: Final = re.compile(
    "accept-encoding|connection|content-.+|expect|host|te|trailer|transfer-encoding|upgrade|user-agent|webhook-.+"
)
_TRACE: Final = re.compile("[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
_HEADER: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_TELLING: Final = 8
"""A shorter word of a secret, such as ``Bearer``, may stand in any text."""


class HttpDestination:
    """Posts each event to one URL. One instance serves all threads; it keeps connections of its own process only."""

    capabilities = Capabilities()

    def __init__(
        self,
        name: str,
        url: str,
        client: HttpClient,
        *,
        secrets: Sequence[str] = (),
        headers: Mapping[str, str] = MappingProxyType({}),
        hidden: Iterable[str] = (),
    ) -> None:
        """``secrets`` sign each request. No text shows them, nor what is ``hidden``."""
        self._name, self._url, self._client = name, url, client
        self._secrets, self._headers = secrets, {**headers, "Content-Type": CONTENT_TYPE}
        self._hidden = [form for secret in (*secrets, *hidden) for form in _forms(secret)]

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """As ``Destination.from_table``: ``url``, ``secrets``, ``headers``, ``ca_file``, ``allow``, ``proxy``."""
        keys = TomlKeys(table, environment)
        url, allow = keys.text("url"), keys.texts("allow", ())
        with within("url: "):
            parts = _checked(url)
            if parts.scheme == "http" and not allow:
                raise ConfigurationError("write https://. http:// goes only to hosts and networks that allow names")
        with within("allow: "):
            allowed = read_allowed(allow, parts.hostname or "", public=parts.scheme == "https")
        secrets, headers = _secrets(keys, table), _headers(keys)
        ca_file, proxy = keys.text("ca_file", "") or None, keys.text("proxy", "") or None
        keys.refuse_the_rest()
        with within("proxy: "):
            if proxy and _split(proxy).scheme not in {"http", "https"}:
                raise ConfigurationError("it must be http://host:port")
        options = HttpOptions(f"{parts.scheme}://{parts.netloc}", ca_file=ca_file, proxy=proxy)
        # The proxy connects, so it decides where to.
        client = HttpClient(options) if proxy else HttpClient(options, allowed.choose)
        hidden = [headers[key] for key, text in table.get("headers", {}).items() if text != headers[key]]
        if parts.query:
            hidden.append(parts.query)
        return cls(name, url, client, secrets=secrets, headers=headers, hidden=hidden)

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:
        """As ``Destination.send``. Each attempt is signed anew, since receivers refuse old signatures."""
        with guard_unsent():
            body = envelope(event)
            headers = self._headers | sign(self._secrets, str(event.id), int(time.time()), body)
            trace = str((event.trace_context or {}).get("traceparent"))
        if _TRACE.fullmatch(trace):
            # The receiver's spans join the trace in which the event was emitted.
            headers["traceparent"] = trace
        answer = self._client.post(self._url, headers, body, deadline)
        if not answer.accepted:
            raise self._refusal(answer)
        return SendResult.all_accepted(event.recipients)

    def close(self) -> None:
        """As ``Destination.close``."""
        self._client.close()

    def _refusal(self, answer: Answer) -> ProviderError:
        rule = first_rule(STATUSES, answer.status)
        seconds = wait_seconds(answer)
        busy = rule.error_class is ErrorClass.UNAVAILABLE
        # PHP writes a slash in JSON as \/, and a secret may have one.
        said = answer.body[:4096].decode("utf-8", "replace").replace("\\/", "/")
        words = printable(without(said, self._hidden))
        return ProviderError(
            f"http_{answer.status}",
            f"{self._name} answered {answer.status}{': ' if words else ''}{words}",
            error_class=rule.error_class,
            retry_after_seconds=seconds,
            pause_seconds=(seconds or (1.0 if answer.status == 429 else None)) if busy else None,
            reach=rule.reach,
        )


def _split(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        usable = bool(parts.hostname) and parts.port != 0
    except ValueError:
        usable = False
    if not usable or not url.isascii() or not url.isprintable() or " " in url:
        raise ConfigurationError("it can't be read as a URL. Percent-encode special characters")
    return parts


def _checked(url: str) -> SplitResult:
    parts = _split(url)
    if "@" in parts.netloc:
        raise ConfigurationError('it has a name or password. Write headers = { Authorization = "env:NAME" } instead')
    if parts.fragment:
        raise ConfigurationError("it has a #, behind which nothing is sent")
    return parts


def _secrets(keys: TomlKeys, table: Mapping[str, Any]) -> tuple[str, ...]:
    secrets = keys.secrets("secrets")
    if "secrets" not in table:
        raise ConfigurationError('secrets: it is missing. Write ["env:NAME"], or [] for a receiver that checks none')
    with within("secrets: "):
        for secret in secrets:
            check_secret(secret)
    return secrets


def _headers(keys: TomlKeys) -> dict[str, str]:
    headers = keys.texts_by_name("headers")
    for name, value in headers.items():
        if not _HEADER.fullmatch(name) or _OURS.fullmatch(name.lower()):
            raise ConfigurationError(f"headers.{name[:80]}: this header is not yours to set")
        if not value.isascii() or not value.isprintable():
            raise ConfigurationError(f"headers.{name}: it has a control or non-ASCII character")
    return headers


def _forms(secret: str) -> Iterator[str]:
    """However a receiver may have echoed it."""
    for word in [word for word in secret.split() if len(word) >= _TELLING] or [secret]:
        yield from (word, word.removeprefix("whsec_"), quote(word, safe=""))
