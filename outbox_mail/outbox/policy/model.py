"""The inputs and outputs of the failure policy. Times are Unix timestamps from the database's clock."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, Protocol

from outbox_mail.errors import ErrorClass, Reach


class Backoff(Protocol):
    """The retry schedule, without jitter."""

    @property
    def operator_delay_seconds(self) -> float:
        """The delay after an error that an operator must fix."""

    def wait_seconds(self, retry_after_seconds: float | None = None, *, tries: int = 1) -> float:
        """Return the delay after the given number of tries."""


@dataclass(frozen=True, slots=True)
class ProbePolicy:
    """The probe interval of an open circuit: ``first_seconds``, doubling up to ``longest_seconds``."""

    first_seconds: float = 10.0
    longest_seconds: float = 120.0


class Response(NamedTuple):
    """A classified failure."""

    error_class: ErrorClass
    reach: Reach
    code: str
    signature: str = ""
    """Equal for responses that give the same reason."""
    retry_after_seconds: float = 0.0
    """The delay that the provider requested for this message."""
    pause_seconds: float = 0.0
    """The delay that the provider requested for all messages."""


class History(NamedTuple):
    """A message's earlier failures at one provider."""

    signature: str
    failed_at: float
    round_at: float
    """The time of the first failure or of the latest repeat."""
    failures: int = 1
    repeats: int = 0
    """Failures that came after the provider had accepted another message since the previous failure."""
    previous_round_at: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One claim of a message."""

    message_id: str
    claim: int
    claimed_at: float
    number: int
    """Counted attempts, including this one."""
    max_attempts: int
    backoff: Backoff
    subject: str = ""
    """Identifies the recipients or the entity. Messages with different subjects are unrelated."""
    traits: Mapping[str, str] = field(default_factory=dict)
    """Properties that a provider might object to, such as the recipient domain, From address or template."""
    urgent: bool = False
    at_most_once: bool = False
    duplicates_matter: bool = True
    trusts_reach: bool = True
    """False if a provider-wide response may concern one message, as HTTP 404 or 502 from an event receiver may."""
    unknown_outcomes: int = 0
    """Earlier attempts that may have been delivered."""
    history: History | None = None


class Action(StrEnum):
    """The next step for a message."""

    FAIL = "fail"
    RETRY = "retry"
    """Count an attempt and try again after a delay."""
    WAIT = "wait"
    """Try again after a delay, without counting an attempt."""
    THROTTLE = "throttle"
    """Like ``WAIT``, and pause the provider briefly."""
    PARK = "park"
    """Wait until the provider's hold ends, without counting an attempt."""
    SKIP = "skip"
    """The provider cannot carry the message, which fails unless another provider can."""


class Decision(NamedTuple):
    """The policy's decision for one message at one provider."""

    action: Action
    delay_seconds: float = 0.0
    """For ``PARK``, the time until the next probe."""
    fail_over: bool = False
    """Try the next provider first; the action applies only if none accepts the message."""
    pause_seconds: float = 0.0


class RecentFailure(NamedTuple):
    """A failure that no successful send has followed yet."""

    message_id: str
    claim: int
    subject: str
    signature: str
    failed_at: float
    repeats: int
    is_evidence: bool
    """Counts against the provider."""
    refundable: bool = False
    """Cost the message an attempt, which is refunded if the provider turns out to be the likely cause."""
    awaits_success: bool = False
    """The message is to be retried as soon as the provider accepts another."""


class Circuit(NamedTuple):
    """An open circuit breaker."""

    opened_at: float
    probe_seconds: float
    probe_at: float
    probe_id: str | None = None
    early_probe_at: float | None = None
    """The earliest time for the next untried message. Set only while the circuit is inferred."""

    @property
    def inferred(self) -> bool:
        """Whether the failures that opened the circuit could also be explained by bad messages."""
        return self.early_probe_at is not None


@dataclass(frozen=True, slots=True)
class ProviderRecord:
    """A provider's recent results, shared by all workers."""

    circuit: Circuit | None = None
    failures: tuple[RecentFailure, ...] = ()
    failing_since_at: float = 0.0
    tried_traits: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Trait values of the messages that were tried since the last success."""
    accepted_at: float = 0.0
    """The claim time of the latest success. A send that began before a failure does not disprove that failure."""
    active_at: float = 0.0
    """The end of the latest success."""
    recovered_at: Mapping[str, float] = field(default_factory=dict)
    """By signature, when the provider last accepted a message that it had rejected with that signature."""
    closed_at: float = 0.0
    closed_probe_seconds: float = 0.0


class Update(NamedTuple):
    """The changes to store after a result."""

    record: ProviderRecord
    history: History | None = None
    refund: tuple[RecentFailure, ...] = ()
    """Messages that get their attempt back and become due, even if they are FAILED."""
    wake: tuple[RecentFailure, ...] = ()
    """Waiting messages that become due."""


class Candidate(NamedTuple):
    """A parked message that could probe its provider."""

    message_id: str
    priority: int
    kind: str
    created_at: float
    failed_at: float | None
    """Its last failure at this provider."""
