"""Declarative rules that classify API errors. The reference documentation is generated from them."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from outbox_mail.errors import ErrorClass, FailureScope, Overload
from outbox_mail.net.http.response import StatusRule, find_status_rule

STATUSES: Final = (
    StatusRule(
        "502 504 520 522 524",
        ErrorClass.UNKNOWN,
        "no response from the upstream server, which may have accepted the email",
    ),
    StatusRule(
        "408 425 429 503", ErrorClass.UNAVAILABLE, "the request timed out, or the provider is busy or limiting the rate"
    ),
    StatusRule("521 523 525 526 530", ErrorClass.UNAVAILABLE, "a gateway could not reach the upstream server"),
    StatusRule(
        "401 402 407",
        ErrorClass.OPERATOR,
        "the credentials are invalid or the account is out of credit",
        FailureScope.ALL,
    ),
    StatusRule(
        "403 404 405 421 426", ErrorClass.OPERATOR, "a permission is missing, or the From address or API URL is wrong"
    ),
    StatusRule("3xx", ErrorClass.OPERATOR, "redirects are not followed, to avoid leaking the key", FailureScope.ALL),
    StatusRule("413 422", ErrorClass.PERMANENT, "the email is too large or invalid"),
    StatusRule("4xx", ErrorClass.PERMANENT, "the request was rejected", FailureScope.PERHAPS_ALL),
    StatusRule("5xx", ErrorClass.TRANSIENT, "server error, possibly specific to this email"),
)
"""The default rules that classify HTTP error statuses. The first matching rule applies.

RFC 9110 defines 502 and 504 (§15.6.3, §15.6.5), and Cloudflare defines 520 to 530.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorRule:
    """A rule that classifies an API error by its error code, message text or HTTP status.

    The rule matches only if all of its conditions are met.
    """

    error_class: ErrorClass
    meaning: str
    """A short description for the reference documentation."""
    codes: tuple[str, ...] = ()
    words: str = ""
    """A lowercase phrase that the error message must contain."""
    status: int | None = None
    pause_seconds: float = 0.0
    """How long the email waits. The whole provider pauses if the response is throttling or requests a pause."""
    reach: FailureScope | None = None
    """Whether the error affects every email (``ALL``) or only this one (``ONE``).

    If None, the scope is derived from the error class.
    """
    hint: str = ""
    """Advice on how to fix the error, which is appended to the API's error message."""
    overload: Overload | None = None
    """The limit that was exceeded. The status 429 implies ``RATE``, unless the rule has ``pause_seconds``."""

    def matches(self, status: int, code: str, message: str) -> bool:
        """Return whether this rule matches an API error."""
        return (
            (not self.codes or code in self.codes)
            and self.words in message.lower()
            and (self.status is None or self.status == status)
        )


def find_matching_rule(rules: Iterable[ErrorRule], status: int, code: str, message: str) -> ErrorRule | None:
    """Return the first rule that matches an API error, or None if no rule matches."""
    return next((rule for rule in rules if rule.matches(status, code, message)), None)


def get_status_rule(status: int) -> StatusRule:
    """Return the default rule that classifies an HTTP error status from an email provider."""
    return find_status_rule(STATUSES, status)
