"""What an API documents of its refusals, as data: providers decide by it, and the reference is made of it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from outbox_mail.errors import ErrorClass, Reach


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """One kind of refusal, told by all that is given here: the API's code, words in its text, the status."""

    error_class: ErrorClass
    meaning: str
    """In a few words, for the reference."""
    codes: tuple[str, ...] = ()
    words: str = ""
    """In lower case."""
    status: int | None = None
    pause_seconds: float = 0.0
    """All mail had better wait so long, where the answer does not say for how long."""
    reach: Reach | None = None
    """``ALL`` where any mail would meet it, ``ONE`` where it can only be about this one; None: as its class says."""
    hint: str = ""
    """What to do about it. It stands behind the API's own words."""

    def fits(self, status: int, code: str, words: str) -> bool:
        """Whether a refusal is of this kind."""
        return (
            (not self.codes or code in self.codes)
            and self.words in words.lower()
            and (self.status is None or self.status == status)
        )


def first_fitting(rules: Iterable[Rule], status: int, code: str, words: str) -> Rule | None:
    """The first of ``rules`` that fits; None: the status decides."""
    return next((rule for rule in rules if rule.fits(status, code, words)), None)
