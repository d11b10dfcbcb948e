"""Parses HTTP responses and their rate limit headers, treating the content as untrusted input."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC
from email.utils import parsedate_to_datetime
from functools import cached_property
from typing import Any, Final, NamedTuple

from outbox_mail.errors import ErrorClass, FailureScope
from outbox_mail.text import make_printable

_MAX_WAIT_SECONDS: Final = 24 * 3600.0
_MIN_UNIX_TIMESTAMP: Final = 1_000_000_000
_SECONDS: Final = re.compile(r"\s*(\d{1,12})(?:\.\d{1,9})?\s*")


@dataclass(frozen=True)
class HttpResponse:
    """An HTTP response with lowercase header names. The ``whole`` attribute is False if the body was truncated."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = field(default=b"", repr=False)
    whole: bool = True
    strip_echoes: Callable[[str], str] = field(default=str, repr=False, compare=False)
    """A function that removes text that the server copied from the request into an error message.

    Call it before matching the message against error rules.
    """
    header_pairs: tuple[tuple[str, str], ...] = field(default=(), repr=False, compare=False)
    """Every header in the order received, including repeated headers such as ``set-cookie``."""
    head: bytes = field(default=b"", repr=False, compare=False)
    """The unparsed status line and headers."""

    @property
    def accepted(self) -> bool:
        """Whether the HTTP status code indicates success (2xx)."""
        return 200 <= self.status < 300

    @cached_property
    def json(self) -> Any:
        """The parsed JSON body, or None if it is not JSON, such as a proxy's HTML error page."""
        if not self.whole:
            return None
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError):
            return None

    @property
    def object(self) -> Mapping[str, Any]:
        """The body as a JSON object, or an empty mapping if it is not one."""
        return self.json if isinstance(self.json, dict) else {}

    @property
    def text(self) -> str:
        """The body as a single truncated line of text."""
        return make_printable(self.body[:4096].decode("utf-8", "replace"))

    def seconds_until(self, moment: str) -> float | None:
        """Return the number of seconds until the given RFC 5322 date, or None if the date is invalid or in the past.

        The result is capped at one day. The server's ``Date`` header, if present, is used as the current time.
        """
        until = _parse_date(moment)
        if until is None:
            return None
        remaining = until - _get_server_time(self)
        return min(remaining, _MAX_WAIT_SECONDS) if remaining > 0 else None


class StatusRule(NamedTuple):
    """A rule that assigns an error class to a set of HTTP status codes."""

    statuses: str
    """The HTTP status codes that the rule matches, separated by spaces. An entry such as ``4xx`` matches a range."""
    error_class: ErrorClass
    meaning: str
    reach: FailureScope | None = None
    """Whether the failure affects one message or all messages. If None, the scope is derived from the error class."""

    def matches(self, status: int) -> bool:
        """Return whether this rule covers ``status``."""
        return not {str(status), f"{status // 100}xx"}.isdisjoint(self.statuses.split())


_INVALID_STATUS_RULE: Final = StatusRule("", ErrorClass.TRANSIENT, "invalid HTTP status")


def find_status_rule(rules: Iterable[StatusRule], status: int) -> StatusRule:
    """Return the first rule that matches the HTTP status, or a rule for a transient error if no rule matches."""
    return next((rule for rule in rules if rule.matches(status)), _INVALID_STATUS_RULE)


def get_retry_seconds(response: HttpResponse, reset_header: str | None = None) -> float | None:
    """Return the number of seconds that the server asks the client to wait before retrying, or None.

    The delay is read from ``Retry-After``. For a 429 response without that header, it is read from the header named
    by ``reset_header``, which may hold a duration or a Unix timestamp. The result is between one second and one day.
    """
    wait = _parse_retry_after(response)
    if wait is None and reset_header is not None and response.status == 429:
        wait = _parse_rate_limit_reset(response, reset_header)
    return None if wait is None else min(max(wait, 1.0), _MAX_WAIT_SECONDS)


def get_pause_seconds(response: HttpResponse, rate_headers: str | None = None) -> float | None:
    """Return how many seconds to pause all requests to the API, or None if no pause is needed.

    A pause is needed after a 429 or 503 response that states a delay, or a successful response whose rate limit headers
    show that no requests remain for more than a second. ``rate_headers`` is the common prefix of those headers.
    """
    if response.status in {429, 503}:
        return get_retry_seconds(response, rate_headers and f"{rate_headers}-reset")
    if not is_rate_limit_exhausted(response, rate_headers):
        return None
    seconds = _parse_rate_limit_reset(response, f"{rate_headers}-reset")
    # The header is rounded up, so a window of one second may be about to end.
    if seconds is None or seconds <= 1:
        return None
    return min(seconds, _MAX_WAIT_SECONDS)


def is_rate_limit_exhausted(response: HttpResponse, rate_headers: str | None) -> bool:
    """Return whether the rate limit headers of a successful response show that no requests remain."""
    if not response.accepted or rate_headers is None:
        return False
    return response.headers.get(f"{rate_headers}-remaining", "").strip() == "0"


def _parse_retry_after(response: HttpResponse) -> float | None:
    value = response.headers.get("retry-after", "")
    if found := _SECONDS.fullmatch(value):
        return float(found[1])
    moment = _parse_date(value)
    if moment is None:
        return None
    return moment - _get_server_time(response)


def _get_server_time(response: HttpResponse) -> float:
    """Return the time in the ``Date`` header. This machine's clock is only a fallback, because it may be wrong."""
    return _parse_date(response.headers.get("date", "")) or time.time()


def _parse_date(value: str) -> float | None:
    try:
        parsed = parsedate_to_datetime(value)
        return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp()
    except (ValueError, TypeError, OverflowError, IndexError):
        return None


def _parse_rate_limit_reset(response: HttpResponse, header: str) -> float | None:
    found = _SECONDS.fullmatch(response.headers.get(header, ""))
    if found is None:
        return None
    seconds = float(found[1])
    return seconds - _get_server_time(response) if seconds >= _MIN_UNIX_TIMESTAMP else seconds
