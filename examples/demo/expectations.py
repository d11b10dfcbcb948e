"""The expected results of the emails that the shop enqueues."""

from dataclasses import dataclass
from enum import StrEnum
from uuid import UUID


class FinalState(StrEnum):
    """The expected final state of an email."""

    SENT = "SENT"
    FAILED = "FAILED"
    ROLLED_BACK = "not sent"
    """The transaction was rolled back, so no row exists and no email is sent."""


@dataclass(frozen=True)
class Expectation:
    """The expected result of one email. ``error_code`` applies if the email is expected to fail."""

    id: UUID
    case: str
    end: FinalState = FinalState.SENT
    error_code: str | None = None
    after_retry: bool = False
