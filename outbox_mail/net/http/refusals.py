"""Reads whether an HTTP server is throttling or asks for a delay, for email providers and event destinations alike.

``rate_headers`` is always the lowercase prefix of a vendor's own rate limit headers, such as ``x-sib-ratelimit``.
"""

import re
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final, NamedTuple

from outbox_mail.errors import ErrorClass, FailureScope, Overload, ProviderError
from outbox_mail.net.http.response import MAX_WAIT_SECONDS, HttpResponse, StatusRule, find_status_rule, parse_date

_AMBIGUOUS_STATUSES: Final = frozenset(range(400, 500)).difference(HTTPStatus) | {403, 418}
"""The statuses that may stand for a limit or an outage, like GitHub's 403, Mailgun's 420 and HubSpot's 477."""
_PAUSING_STATUSES: Final = _AMBIGUOUS_STATUSES | {429, 503}
"""The statuses whose ``Retry-After`` applies to all messages. CDNs and rate limiters also add it to other responses."""
_TEMPORARY_STATUSES: Final = frozenset({409, 412, 413, 423, 424})
"""The statuses whose cause, such as a lock, can end although the message stays the same."""
_MIN_UNIX_TIMESTAMP: Final = 1_000_000_000
_MAX_UNITLESS_RESET: Final = 60
"""The largest duration in an unknown API's ``X-`` header that is read as seconds. MuleSoft's is in milliseconds."""
_NUMBER: Final = re.compile(r"\s*(\d{1,13}(?:\.\d{1,9})?)\s*")
_COMBINED_WINDOW: Final = re.compile(r"\b(?:r|remaining)=(\d{1,12})[;,] ?(?:t|reset)=(\d{1,12})")
_RETRY_DATE: Final = re.compile(r"try again after (\w{3}, [\w :+-]{20,26})")


class _Window(NamedTuple):
    """The state of a rate limit. A value is None if the headers do not give it."""

    remaining: float | None = None
    reset_seconds: float | None = None


def find_refusal_rule(
    rules: Iterable[StatusRule], response: HttpResponse, rate_headers: str | None = None
) -> StatusRule:
    """Return the rule for an error status. A rate limit, a pause or a temporary condition is never a rejection."""
    rule = find_status_rule(rules, response.status)
    if response.status < HTTPStatus.INTERNAL_SERVER_ERROR and _asks_to_wait(response, rate_headers):
        return rule._replace(error_class=ErrorClass.UNAVAILABLE, reach=FailureScope.ALL)
    is_temporary = response.status in _TEMPORARY_STATUSES and get_retry_seconds(response, rate_headers)
    if is_temporary and rule.error_class is ErrorClass.PERMANENT:
        return rule._replace(error_class=ErrorClass.UNAVAILABLE, reach=FailureScope.PERHAPS_ALL)
    return rule


def apply_requested_delay(
    error: ProviderError, response: HttpResponse, rate_headers: str | None = None, *, quota_seconds: float = 0.0
) -> None:
    """Set the error's retry delay, pause and overload from the response that caused it.

    ``quota_seconds`` is the shortest delay if the error is an exhausted quota, which a lower rate does not restore.
    """
    error.retry_after_seconds = get_retry_seconds(response, rate_headers)
    is_limited = is_throttled(response, rate_headers)
    error.pause_implies_overload = is_limited
    if error.error_class not in {ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE}:
        return
    if is_limited and not quota_seconds:
        error.overload = error.overload or Overload.RATE
    seconds = max(error.retry_after_seconds or 0.0, quota_seconds) or None
    if _asks_to_wait(response, rate_headers):
        error.pause_seconds = seconds
    else:
        error.retry_after_seconds = seconds


def is_throttled(response: HttpResponse, rate_headers: str | None = None) -> bool:
    """Return whether a request was refused because of a rate limit.

    The headers alone do not show that, because a real 404 or 422 can use up the last request of a window.
    """
    if response.status in _AMBIGUOUS_STATUSES:
        return _read_window(response, rate_headers).remaining == 0
    return response.status == HTTPStatus.TOO_MANY_REQUESTS


def is_access_denied(response: HttpResponse) -> bool:
    """Return whether new credentials might help, which they do not if a 403 reports a rate limit or a pause."""
    return response.status in {401, 403} and not _asks_to_wait(response, None)


def get_retry_seconds(response: HttpResponse, rate_headers: str | None = None) -> float | None:
    """Return the delay that an error response requests, between one second and one day, or None."""
    window = _read_window(response, rate_headers)
    seconds = _parse_delay(response, response.headers.get("retry-after", ""))
    if seconds == 0 and response.status == HTTPStatus.FORBIDDEN:
        # No wait is requested. Reading it as a pause would keep an expired session from ever being renewed.
        seconds = None
    if seconds is not None and response.status not in {429, 503} and _is_end_of_open_window(seconds, window):
        return None
    if seconds is None and response.status in {420, 429}:
        seconds = _read_delay_in_body(response)
    # If requests remain, a different limit was exceeded, and the end of this window is irrelevant.
    if seconds is None and not window.remaining and is_throttled(response, rate_headers):
        seconds = window.reset_seconds
    return None if seconds is None else min(max(seconds, 1.0), MAX_WAIT_SECONDS)


def get_pause_seconds(response: HttpResponse, rate_headers: str | None = None) -> float | None:
    """Return how long to pause all requests to the server, or None if at most this request must wait."""
    if is_rate_limit_exhausted(response, rate_headers):
        seconds = _read_window(response, rate_headers).reset_seconds or 0.0
        # The header is rounded up, so a window of one second may be about to end.
        return min(seconds, MAX_WAIT_SECONDS) if seconds > 1 else None
    return get_retry_seconds(response, rate_headers) if response.status in _PAUSING_STATUSES else None


def is_rate_limit_exhausted(response: HttpResponse, rate_headers: str | None) -> bool:
    """Return whether a successful response from an API with known ``rate_headers`` shows that no requests remain."""
    if not response.accepted or rate_headers is None:
        return False
    return response.headers.get(f"{rate_headers}-remaining", "").strip() == "0"


def _asks_to_wait(response: HttpResponse, rate_headers: str | None) -> bool:
    """Return whether an error response asks for all requests to slow down or pause."""
    return is_throttled(response, rate_headers) or get_pause_seconds(response, rate_headers) is not None


def _is_end_of_open_window(seconds: float, window: _Window) -> bool:
    """Return whether ``Retry-After`` only repeats the rounded reset time, as Flask-Limiter's does on every response."""
    return bool(window.remaining) and window.reset_seconds is not None and abs(seconds - window.reset_seconds) <= 2


def _read_window(response: HttpResponse, rate_headers: str | None) -> _Window:
    for prefix in filter(None, (rate_headers, "ratelimit", "x-ratelimit", "x-rate-limit")):
        remaining = response.headers.get(f"{prefix}-remaining", "")
        reset = response.headers.get(f"{prefix}-reset", "")
        if remaining or reset:
            has_known_unit = prefix in {rate_headers, "ratelimit"}
            if not has_known_unit and _MAX_UNITLESS_RESET < (_parse_number(reset) or 0) < _MIN_UNIX_TIMESTAMP:
                reset = ""
            return _Window(_parse_number(remaining), _parse_delay(response, reset))
    # The single RateLimit header can list several windows. The fullest one that ends last applies.
    found = _COMBINED_WINDOW.findall(response.headers.get("ratelimit", ""))
    windows = [_Window(int(remaining), int(reset)) for remaining, reset in found]
    return min(windows, key=lambda window: (window.remaining, -(window.reset_seconds or 0)), default=_Window())


def _read_delay_in_body(response: HttpResponse) -> float | None:
    found = _RETRY_DATE.search(response.strip_echoes(response.text))
    return _parse_delay(response, found[1]) if found else None


def _parse_delay(response: HttpResponse, value: str) -> float | None:
    """Convert a number of seconds, a Unix time in seconds or milliseconds, or a date to seconds from now."""
    number = _parse_number(value)
    if number is None:
        moment = parse_date(value)
        return None if moment is None else moment - response.server_time
    if number >= 1000 * _MIN_UNIX_TIMESTAMP:
        number /= 1000
    return number - response.server_time if number >= _MIN_UNIX_TIMESTAMP else number


def _parse_number(value: str) -> float | None:
    found = _NUMBER.fullmatch(value)
    return float(found[1]) if found else None
