"""Parses HTTP responses, treating the content as untrusted input."""

import json
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import cached_property
from typing import Any, Final, NamedTuple

from outbox_mail.errors import ErrorClass, FailureScope
from outbox_mail.text import make_printable

MAX_WAIT_SECONDS: Final = 24 * 3600.0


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
        except ValueError, RecursionError:
            return None

    @property
    def object(self) -> Mapping[str, Any]:
        """The body as a JSON object, or an empty mapping if it is not one."""
        return self.json if isinstance(self.json, dict) else {}

    @property
    def text(self) -> str:
        """The body as a single truncated line of text."""
        return make_printable(self.body[:4096].decode("utf-8", "replace"))

    @property
    def server_time(self) -> float:
        """The Unix time in the ``Date`` header. This machine's clock is only a fallback, because it may be wrong."""
        return parse_date(self.headers.get("date", "")) or time.time()

    def seconds_until(self, moment: str) -> float | None:
        """Return the number of seconds until the given RFC 5322 date, or None if the date is invalid or in the past.

        The result is capped at one day. The server's ``Date`` header, if present, is used as the current time.
        """
        until = parse_date(moment)
        if until is None:
            return None
        remaining = until - self.server_time
        return min(remaining, MAX_WAIT_SECONDS) if remaining > 0 else None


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


def parse_date(value: str) -> float | None:
    """Return the Unix time of an RFC 5322 or ISO 8601 date, or None if the date is invalid."""
    try:
        parsed = datetime.fromisoformat(value) if value[:4].isdigit() else parsedate_to_datetime(value)
        return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp()
    except ValueError, TypeError, OverflowError, IndexError:
        return None
