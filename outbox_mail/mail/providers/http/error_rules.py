"""Declarative rules that classify API errors. The reference documentation is generated from them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from outbox_mail.errors import ErrorClass, FailureScope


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
    """How long the email waits. With the status 429, or 503 and ``Retry-After``, the whole provider pauses."""
    reach: FailureScope | None = None
    """Whether the error affects every email (``ALL``) or only this one (``ONE``).

    If None, the scope is derived from the error class.
    """
    hint: str = ""
    """Advice on how to fix the error, which is appended to the API's error message."""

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
