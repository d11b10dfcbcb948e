"""The inputs and outputs of the failure policy. Times are Unix timestamps from the database's clock."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from outbox_mail.errors import ErrorClass, FailureScope, Overload

LONG_PAUSE_SECONDS: Final = 5.0
"""The shortest requested pause that opens the circuit breaker. The rate limiter applies shorter pauses."""
IDLE_SECONDS: Final = 60.0
"""A provider is idle if it has accepted nothing for this long."""


class Backoff(Protocol):
    """The interface through which the failure policy gets retry delays. The delays do not include jitter."""

    @property
    def operator_delay_seconds(self) -> float:
        """The retry delay after an error that needs manual intervention, such as invalid credentials."""

    @property
    def longest_delay_seconds(self) -> float:
        """The last delay of the retry schedule."""

    def get_delay_seconds(self, retry_after_seconds: float | None = None, *, tries: int = 1) -> float:
        """Return the number of seconds to wait before retrying, given the number of tries so far."""


@dataclass(frozen=True, slots=True)
class ProbePolicy:
    """How often an open circuit breaker sends a message to test whether the provider has recovered.

    The interval starts at ``first_seconds`` and doubles after each failed test, up to ``longest_seconds``.
    """

    first_seconds: float = 10.0
    longest_seconds: float = 120.0


class ClassifiedFailure(NamedTuple):
    """A provider's error response, classified for the failure policy."""

    error_class: ErrorClass
    reach: FailureScope
    code: str
    reply_codes: tuple[str, ...] = ()
    """The SMTP status codes in the response."""
    retry_after_seconds: float = 0.0
    """The delay that the provider requested for this message."""
    pause_seconds: float = 0.0
    """The delay that the provider requested for all messages."""
    is_connection_failure: bool = False
    """Whether the provider failed before it saw the message, so that the message cannot be the cause."""
    may_blame_message: bool = True
    """Whether the message may be the cause, so that it fails if it keeps being refused while others are accepted."""
    is_partly_delivered: bool = False
    """Whether some of a broker's queues may have stored the message, so that each retry adds a duplicate to them."""
    overload: Overload | None = None
    """The limit that the provider says was exceeded, if any."""
    used_client: bool = False
    """Whether an API function made a request through its client."""
    stops_provider: bool = False
    """Whether no message can succeed until the cause has ended, as with a used-up quota."""
    is_conflict: bool = False
    """Whether a record was locked or has changed, which never counts towards the circuit breaker."""
    may_still_be_running: bool = False
    """Whether the provider may still be processing the request, so that the retry must wait for it."""

    @property
    def needs_operator(self) -> bool:
        """Whether the response names a problem with the account or configuration, such as an unverified sender."""
        return self.error_class is ErrorClass.OPERATOR and not self.may_blame_message

    @property
    def is_locked(self) -> bool:
        """Whether someone has locked the record, which ends by itself and says nothing against the message."""
        return self.is_conflict and self.code == "http_423"

    @property
    def is_throttling(self) -> bool:
        """Whether the rate limiter handles the failure, which is an overload or a pause, but not a long pause."""
        return (self.overload is not None or self.pause_seconds > 0) and self.pause_seconds < LONG_PAUSE_SECONDS

    @property
    def signature(self) -> str:
        """The stored form of the failure, which is the same for responses that give the same reason.

        Its fields are separated by spaces. SQL and workers of other versions read it, so the format cannot change.
        """
        fields = [self.error_class.value, self.code[:100], *self.reply_codes]
        if self.is_throttling:
            fields.append("throttled")
        elif self.pause_seconds:
            fields.append("pause")
        return " ".join(fields)


class FailureHistory(NamedTuple):
    """A message's earlier failures at one provider. The properties decode the signature of the latest one."""

    signature: str
    failed_at: float
    first_failed_at: float
    strikes: int = 0
    """The number of times the message failed again although the provider accepted other messages in between."""

    @property
    def code(self) -> str:
        """The error code."""
        return self.signature.partition(" ")[2].partition(" ")[0]

    @property
    def is_throttling(self) -> bool:
        """Whether the rate limiter handled the failure."""
        return "throttled" in self.signature.split()[2:]

    @property
    def is_long_pause(self) -> bool:
        """Whether the provider requested a pause that opens the circuit breaker."""
        return "pause" in self.signature.split()[2:]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryAttempt:
    """A delivery attempt, with the message properties that the failure policy needs."""

    message_id: str
    claim: int
    number: int
    """The number of attempts counted towards ``max_attempts``, including this one."""
    max_attempts: int
    backoff: Backoff
    max_failing_seconds: float = math.inf
    """How long a message may keep failing while it is unclear whether the message or the provider is at fault."""
    kind: str = ""
    """The template or event type."""
    subject: str = ""
    """A key for the recipients or entity, used to group related messages. This is not the email's subject line."""
    account: str = ""
    """The message's account if the provider is shared by all accounts, and otherwise empty."""
    traits: frozenset[str] = frozenset()
    """Other properties that a provider might object to, such as the From address and the recipient domain."""
    urgent: bool = False
    at_most_once: bool = False
    duplicates_matter: bool = True
    unknown_outcomes: int = 0
    """The number of earlier attempts that may have delivered the message."""
    history: FailureHistory | None = None
    settings_checksum: str = ""
    """Identifies the account's settings, if the application's function has supplied them."""
    has_own_url: bool = False
    """Whether the account's settings have supplied the destination's URL."""


class FailureAction(StrEnum):
    """What to do with a message after a provider has failed to accept it."""

    FAIL = "fail"
    RETRY = "retry"
    """Count an attempt and try again after a delay."""
    WAIT = "wait"
    """Try again after a delay, without counting an attempt."""
    THROTTLE = "throttle"
    """Try again when the provider's limit allows it, without counting an attempt."""
    PARK = "park"
    """Wait until the provider's hold ends, without counting an attempt."""
    SKIP = "skip"
    """Skip a provider that does not support the message. The message fails if no other provider supports it."""


class FailureDecision(NamedTuple):
    """The action and delay that the failure policy chose after a provider failed to accept a message."""

    action: FailureAction
    delay_seconds: float = 0.0
    """The delay before the next try. For ``PARK``, this is the time until the provider is next tried."""
    fail_over: bool = False
    """Whether to try the next provider first. The action then applies only if no provider accepts the message."""
    pause_seconds: float = 0.0
    """A short pause of the provider for the rate limiter to apply. It is 0 unless the provider stated one."""
    overload: Overload | None = None
    """The limit for the rate limiter to lower, or None if the failure is no evidence of sending too much."""
    refunds_rate: bool = False
    """Whether the send does not count against the learned rate, because the message may have caused the refusal."""


class OpenCircuit(NamedTuple):
    """The state of an open circuit breaker, which either slows down or stops a provider."""

    opened_at: float
    probe_seconds: float
    probe_at: float
    probe_id: str | None = None
    early_probe_at: float | None = None
    """The earliest time at which a slowed provider gets another untried message. None if the provider is stopped."""
    is_reported: bool = False
    """Whether operators see the provider as failing."""

    @property
    def is_slowed(self) -> bool:
        """Whether the provider still gets untried messages, because bad messages could explain its failures."""
        return self.early_probe_at is not None


@dataclass(frozen=True, slots=True)
class ProviderRecord:
    """A provider's recent results and circuit breaker state. All workers share this record."""

    circuit: OpenCircuit | None = None
    streak: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Maps each template or event type to the first few of its messages that have failed since the last success."""
    shared_traits: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Maps each key of ``streak`` to the traits that all of its failed messages have in common."""
    failed_accounts: Sequence[str] = ()
    """The first few accounts that have failed since the last success. Messages without an account count as one."""
    delayed: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    """Maps the id of each message that this run of failures has delayed to its claim and time of failure."""
    failed_at: float = 0.0
    accepted_at: float = 0.0
    """The time of the latest acceptance that counts as evidence that the provider works."""
    confirmed_at: float = 0.0
    """The time of the latest acceptance other than an API function's return without a successful response."""
    needs_confirmation: bool = False
    """Whether the latest failure was a call that used an API function's client, so that such a return does not count.

    Otherwise it must count, because it is the only sign of success that a function with an SDK ever gives.
    """
    is_pause_requested: bool = False
    """Whether the latest failure requested a long pause."""
    throttled_at: float = 0.0
    """The time of the first overload in the provider's latest run of overloads without a success."""
    throttled_messages: int = 0
    """The number of messages that were refused in that run."""
    retries_booked_until: Mapping[str, float] = field(default_factory=dict)
    """Maps "urgent" and "other" to the end of the seconds that the run's refunded messages have booked, one each."""
    opened_at: float = 0.0
    """The time at which the circuit breaker last opened."""
    recovered_at: Mapping[str, float] = field(default_factory=dict)
    """Maps each error signature to the last time that a message rejected with that error was later accepted."""
    parked_kinds: Sequence[str] = ()
    """The templates or event types that the circuit breaker held back when it was last open."""
    settings_checksum: str = ""
    """Identifies the account's settings that were last tried."""
    has_own_url: bool | None = None
    """Whether the latest failure was at a URL from the account's settings."""


class PolicyUpdate(NamedTuple):
    """The state changes to store after a send succeeds or fails."""

    record: ProviderRecord
    history: FailureHistory | None = None
    release_parked: bool = False
    """Whether to release the messages that wait for the circuit breaker, although it is open."""


class ProbeCandidate(NamedTuple):
    """A waiting message that could be sent as a probe to test whether its provider has recovered."""

    message_id: str
    priority: int
    created_at: float
    failed_at: float | None
    """The time of the message's last failure at this provider, or None if it is untried."""
    failing_seconds: float = 0.0
    """The time between the message's first and last failure at this provider."""
    needs_person: bool = False
    """Whether its last failure was an error that only a person can fix."""
