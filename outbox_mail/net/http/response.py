"""What an API answered. Whatever it holds was written by a stranger."""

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

from outbox_mail.errors import ErrorClass, Reach
from outbox_mail.text import printable

_LONGEST_WAIT_SECONDS: Final = 24 * 3600.0
_EPOCH: Final = 1_000_000_000
_SECONDS: Final = re.compile(r"\s*(\d{1,12})(?:\.\d{1,9})?\s*")


@dataclass(frozen=True)
class Answer:
    """One answer. ``headers`` has lower-case names; ``whole`` says whether ``body`` is all that was sent."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = field(default=b"", repr=False)
    whole: bool = True
    strip_echoes: Callable[[str], str] = field(default=str, repr=False, compare=False)
    """Removes the request's user-supplied text from a part of this response. Call it before matching any wording."""

    @property
    def accepted(self) -> bool:
        """2xx."""
        return 200 <= self.status < 300

    @cached_property
    def json(self) -> Any:
        """The body's JSON, or None when it is none: proxies and load balancers answer in HTML."""
        if not self.whole:
            return None
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError):
            return None

    @property
    def object(self) -> Mapping[str, Any]:
        """The body's JSON object; an empty one when it is none."""
        return self.json if isinstance(self.json, dict) else {}

    @property
    def text(self) -> str:
        """The body as words: on one line, bounded."""
        return printable(self.body[:4096].decode("utf-8", "replace"))

    def seconds_until(self, moment: str) -> float | None:
        """How long it is until a date as mails have it, by the server's own clock where it tells that; a day at most.

        None for what is no date, or past.
        """
        until = _moment(moment)
        if until is None:
            return None
        left = until - (_moment(self.headers.get("date", "")) or time.time())
        return min(left, _LONGEST_WAIT_SECONDS) if left > 0 else None


class StatusRule(NamedTuple):
    """What some statuses mean for the message, where the answer does not say more."""

    statuses: str
    """Parted by blanks; ``4xx`` is every status of its hundred."""
    error_class: ErrorClass
    meaning: str
    reach: Reach | None = None
    """None: as its class says."""

    def fits(self, status: int) -> bool:
        """Whether it is one of them."""
        return not {str(status), f"{status // 100}xx"}.isdisjoint(self.statuses.split())


_NO_STATUS: Final = StatusRule("", ErrorClass.TRANSIENT, "no HTTP")


def first_rule(rules: Iterable[StatusRule], status: int) -> StatusRule:
    """The first of ``rules`` that fits. A status that HTTP doesn't have may pass."""
    return next((rule for rule in rules if rule.fits(status)), _NO_STATUS)


def wait_seconds(answer: Answer, reset_header: str | None = None) -> float | None:
    """How long the API asks to wait: ``Retry-After`` (seconds or date), else ``reset_header`` of a 429.

    A reset is in seconds, or since the epoch where it can't be. Never below 1 s nor above a day, whatever it says;
    None when it says nothing that can be read.
    """
    wait = _retry_after(answer)
    if wait is None and reset_header is not None and answer.status == 429:
        wait = _reset(answer.headers.get(reset_header, ""))
    return None if wait is None else min(max(wait, 1.0), _LONGEST_WAIT_SECONDS)


def pause_seconds(answer: Answer, rate_headers: str | None = None) -> float | None:
    """How long the API takes nothing at all; None: it does not say that.

    Told by a 429, by a 503 with ``Retry-After``, and by an acceptance whose ``<rate_headers>-remaining`` is 0.
    """
    if answer.status == 429:
        return wait_seconds(answer, rate_headers and f"{rate_headers}-reset") or 1.0
    if answer.status == 503:
        return wait_seconds(answer)
    if (
        not answer.accepted
        or rate_headers is None
        or answer.headers.get(f"{rate_headers}-remaining", "").strip() != "0"
    ):
        return None
    left = _reset(answer.headers.get(f"{rate_headers}-reset", ""))
    return None if left is None else min(max(left, 0.0), _LONGEST_WAIT_SECONDS) or None


def _retry_after(answer: Answer) -> float | None:
    value = answer.headers.get("retry-after", "")
    if found := _SECONDS.fullmatch(value):
        return float(found[1])
    moment = _moment(value)
    if moment is None:
        return None
    # By the server's own clock where it tells it.
    return moment - (_moment(answer.headers.get("date", "")) or time.time())


def _moment(value: str) -> float | None:
    try:
        parsed = parsedate_to_datetime(value)
        return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp()
    except (ValueError, TypeError, OverflowError, IndexError):
        return None


def _reset(value: str) -> float | None:
    found = _SECONDS.fullmatch(value)
    if found is None:
        return None
    seconds = float(found[1])
    return seconds - time.time() if seconds >= _EPOCH else seconds
