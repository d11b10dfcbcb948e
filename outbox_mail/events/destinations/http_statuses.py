"""Classify the HTTP error statuses that event destinations return."""

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Final

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.net.http.refusals import apply_requested_delay, find_refusal_rule
from outbox_mail.net.http.response import HttpResponse, StatusRule
from outbox_mail.text import make_printable

STATUSES: Final = (
    StatusRule(
        "408 425 429 502 503 504",
        ErrorClass.UNAVAILABLE,
        "the receiver is overloaded or unavailable; events stay queued",
    ),
    StatusRule("520 521 522 523 524 525 526 530", ErrorClass.UNAVAILABLE, "a gateway did not reach the receiver"),
    StatusRule("401 402 403 407", ErrorClass.OPERATOR, "authentication, billing or permission error", FailureScope.ALL),
    StatusRule("404 405 410 421 426", ErrorClass.OPERATOR, "the URL is wrong or no longer in use", FailureScope.ALL),
    StatusRule("3xx", ErrorClass.OPERATOR, "redirects are not followed; configure the new URL", FailureScope.ALL),
    StatusRule("409 411 412 413 414 416 417 422 423 424 428 431 451", ErrorClass.PERMANENT, "this event was rejected"),
    StatusRule(
        "4xx", ErrorClass.PERMANENT, "the request was rejected, which may affect all events", FailureScope.PERHAPS_ALL
    ),
    StatusRule("5xx", ErrorClass.TRANSIENT, "the receiver had an internal error, possibly only for this event"),
)
"""The rules that classify HTTP error statuses from event receivers. The first matching rule applies.

Retrying after a 502 or 504 is safe because receivers deduplicate by event id.

A 400 or a non-standard status may affect every event, for example if the signing secret is wrong, so the event waits
until other events show that the receiver works. A 409 or 422 explicitly rejects one event, so it fails at once.
"""

GATEWAY_FAILURE: Final = StatusRule(
    "502 504 520 522 524", ErrorClass.UNKNOWN, "no response from the upstream server, which may have accepted the event"
)
"""The rule that takes precedence over ``STATUSES`` for an event that must be delivered at most once."""

_EXCERPT_BYTES: Final = 16_384
"""The number of response bytes searched for secrets before truncation. It exceeds the size of a large token."""


def summarize_response(response: HttpResponse, redact: Callable[[str], str]) -> str:
    """Return the beginning of the response body as one printable line, with secrets redacted."""
    if not response.body:
        return ""
    # PHP escapes slashes in JSON as \/, which would stop a secret that contains one from being masked.
    return make_printable(redact(response.body[:_EXCERPT_BYTES].decode("utf-8", "replace").replace("\\/", "/")))


def classify_response(
    name: str, response: HttpResponse, redact: Callable[[str], str], *, overrides: Iterable[StatusRule] = ()
) -> ProviderError:
    """Return the delivery error for an unsuccessful response from the destination called ``name``."""
    rule = find_refusal_rule((*overrides, *STATUSES), response)
    detail = summarize_response(response, redact)
    status = str(response.status)
    if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        # These are all diagnostic words, so they stay readable when the response is masked.
        status += " (the request exceeds the receiver's body size limit)"
    error = ProviderError(
        f"http_{response.status}",
        f"{name} returned {status}{': ' if detail else ''}{detail}",
        error_class=rule.error_class,
        reach=rule.reach,
    )
    apply_requested_delay(error, response)
    if error.error_class is ErrorClass.OPERATOR:
        # A receiver may answer 403 or 404 because of one document.
        error.may_blame_message = True
    return error
