"""What the core says when something happened: frozen facts, sent to whoever subscribed.

Metrics, logs and traces subscribe; the core knows none of them, and a subscriber that fails never disturbs a delivery.
Signals carry ids and measurements, never addresses, parameters or bodies.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from uuid import UUID

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Signal:
    """Base of all signals."""


@dataclass(frozen=True, slots=True)
class OfChannel(Signal):
    """Base of those about the messages of one channel; the others are about the whole process."""

    channel: str = field(default="mail", kw_only=True)
    """The name of its ``Outbox``."""


@dataclass(frozen=True, slots=True)
class OfMessage(OfChannel):
    """Base of those that tell what became of one message."""

    message_id: UUID
    kind: str
    """What policies and holds go by: a mail's template."""

    @property
    def template(self) -> str:
        """``kind``, as mail calls it."""
        return self.kind


@dataclass(frozen=True, slots=True)
class Published(OfChannel):
    """The relay handed ids to the broker and marked them, in one round."""

    count: int
    seconds: float
    oldest_age_seconds: float
    """Since the row published first in this round became due: the relay's latency."""
    republished: int = 0


@dataclass(frozen=True, slots=True)
class PublishFailed(Signal):
    """The broker could not be reached; no row changed."""

    reason: str
    retry_in_seconds: float


@dataclass(frozen=True, slots=True)
class BrokerLost(Signal):
    """The broker had lost its contents: what was out is published again."""

    freed: int


@dataclass(frozen=True, slots=True)
class DatabaseUnavailable(Signal):
    """The database could not be reached or refused; the process waits and tries again."""

    process: str
    reason: str
    retry_in_seconds: float


@dataclass(frozen=True, slots=True)
class Claimed(OfMessage):
    """A worker won a row."""

    waited_seconds: float
    """Since the row became due."""
    first_try_seconds: float | None = None
    """Since it was enqueued, or its ``send_at``; None: it was claimed before."""
    provider: str | None = None
    """Who is to get it, where rows name that themselves."""


@dataclass(frozen=True, slots=True)
class Withdrawn(OfChannel):
    """A claim took nothing: ``reason`` is finished, taken, not_due, held, out_of_turn, expired, suspect or gone."""

    message_id: UUID
    reason: str


@dataclass(frozen=True, slots=True)
class Accepted(OfMessage):
    """The provider accepted the message and SENT is recorded."""

    provider: str
    send_seconds: float
    attempts: int
    """How many attempts failed before this one."""
    refused_recipients: int = 0
    remark_code: str | None = None
    """What kind of remark the provider made on it: ``seen_before`` is an event that had no effect."""


@dataclass(frozen=True, slots=True)
class AcceptedAgain(OfMessage):
    """The provider accepted a message that was SENT already: a duplicate went out."""

    provider: str


@dataclass(frozen=True, slots=True)
class Retried(OfMessage):
    """An attempt failed and the next is due in ``delay_seconds``."""

    error_code: str
    error_class: str
    attempts: int
    delay_seconds: float
    provider: str | None = None
    """Whose word it is; None: no provider's."""


@dataclass(frozen=True, slots=True)
class Released(OfMessage):
    """Given back without an attempt counted."""

    error_code: str
    error_class: str
    delay_seconds: float
    provider: str | None = None
    """Whose word it is, or who has no place for it now; None: no provider's."""


@dataclass(frozen=True, slots=True)
class ProviderHeld(OfChannel):
    """A provider fails for all mail, or refuses it by the operator's fault: mail waits, and one mail tries it later."""

    provider: str
    error_code: str
    error_class: str
    probe_in_seconds: float


@dataclass(frozen=True, slots=True)
class ProviderRecovered(OfChannel):
    """The mail that tried a held provider got through: all others follow."""

    provider: str
    held_seconds: float


@dataclass(frozen=True, slots=True)
class Failed(OfMessage):
    """Ended FAILED: a new dead letter."""

    error_code: str
    attempts: int
    provider: str | None = None
    """Whose word it is; None: no provider's."""


@dataclass(frozen=True, slots=True)
class ClaimLost(OfChannel):
    """A worker came back late, after it had lost its claim: its report changed nothing."""

    message_id: UUID
    transition: str


@dataclass(frozen=True, slots=True)
class Reaped(OfChannel):
    """Leases had run out: rows went back to PENDING, or were given up."""

    released: int
    given_up: int


@dataclass(frozen=True, slots=True)
class Retained(OfChannel):
    """Finished rows older than their age were deleted or archived."""

    status: str
    count: int
    archived: bool


@dataclass(frozen=True, slots=True)
class FilesRemoved(Signal):
    """Owned attachment files went with their last user; ``failed`` are left for the next sweep."""

    removed: int
    failed: int


@dataclass(frozen=True, slots=True)
class Answered(Signal):
    """The HTTP service answered a caller, with this status; ``caller`` is empty where the token is unknown."""

    caller: str
    status: int
    seconds: float


@dataclass(slots=True)
class Signals:
    """The process's subscribers. Subscribe at start-up, from the main thread; ``emit`` is safe from any thread."""

    subscribers: list[Callable[[Signal], None]] = field(default_factory=list)
    channel: str | None = None
    """What is emitted here is about this channel's messages; None: about those that the signal names."""

    def of(self, channel: str) -> Signals:
        """The same subscribers, for whoever works on the messages of one channel."""
        return replace(self, channel=channel)

    def subscribe(self, subscriber: Callable[[Signal], None]) -> None:
        """Call ``subscriber`` with every signal from now on, in the thread that emitted it; it must be quick."""
        self.subscribers.append(subscriber)

    def emit(self, signal: Signal) -> None:
        """Tell all subscribers. Never raises: a subscriber's error is logged and the next is called."""
        if isinstance(signal, OfChannel) and self.channel not in {None, signal.channel}:
            signal = replace(signal, channel=self.channel)
        for subscriber in self.subscribers:
            try:
                subscriber(signal)
            except Exception:  # noqa: BLE001 - whatever a subscriber raises, the delivery goes on
                _log.exception("signal_subscriber_failed", extra={"signal": type(signal).__name__})
