"""The state in which operators and the application see a message: its stored status, refined by its error code."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Self

from outbox_mail.outbox.status import Status


class Tone(StrEnum):
    """The kind of news that a state is. Each interface maps it to a colour or an icon."""

    GOOD = "good"
    INFO = "info"
    WARN = "warn"
    BAD = "bad"
    NEUTRAL = "neutral"


class MessageState(StrEnum):
    """The displayed state of an email or an event delivery. The value is the ``state`` key in JSON output."""

    status: Status
    """The stored status of a message in this state."""
    label: str
    tone: Tone

    def __new__(cls, value: str, status: Status = Status.PENDING, tone: Tone = Tone.NEUTRAL) -> Self:
        """Create a member, and derive its label from its value."""
        member = str.__new__(cls, value)
        member._value_ = value
        member.status, member.tone, member.label = status, tone, value.replace("_", " ").capitalize()
        return member

    WAITING = "waiting", Status.PENDING, Tone.INFO
    """Due, and waiting for the relay or a worker."""
    SCHEDULED = "scheduled", Status.PENDING, Tone.INFO
    RETRYING = "retrying", Status.PENDING, Tone.WARN
    BLOCKED = "blocked", Status.PENDING, Tone.WARN
    """Waiting for an earlier message with the same ordering key, or of a related entity."""
    THROTTLED = "throttled", Status.PENDING, Tone.INFO
    """Waiting for a rate or concurrency limit."""
    PAUSED = "paused", Status.PENDING, Tone.WARN
    """Held by a pause or a maintenance window."""
    HELD = "held", Status.PENDING, Tone.WARN
    """Held by the open circuit breaker of a failing provider or destination."""
    SENDING = "sending", Status.SENDING, Tone.INFO
    SENT = "sent", Status.SENT, Tone.GOOD
    PARTLY_SENT = "partly_sent", Status.SENT, Tone.WARN
    """Accepted for only some of the recipients."""
    SOFT_BOUNCED = "soft_bounced", Status.SENT, Tone.WARN
    DROPPED = "dropped", Status.SENT, Tone.BAD
    BOUNCED = "bounced", Status.SENT, Tone.BAD
    COMPLAINED = "complained", Status.SENT, Tone.BAD
    FAILED = "failed", Status.FAILED, Tone.BAD
    CANCELLED = "cancelled", Status.FAILED, Tone.NEUTRAL
    DISCARDED = "discarded", Status.FAILED, Tone.NEUTRAL
    SKIPPED = "skipped", Status.FAILED, Tone.NEUTRAL

    @property
    def is_dismissed(self) -> bool:
        """Whether an operator has dealt with the message, which is FAILED with the state's value as its error code."""
        return self.status is Status.FAILED and self is not MessageState.FAILED

    @property
    def shows_error_code(self) -> bool:
        """Whether the message's error code explains the state. A SENT message may keep an earlier attempt's code."""
        return self.status is not Status.SENT and not self.is_dismissed


DISMISSED_STATES: Final = {state.value: state for state in MessageState if state.is_dismissed}
"""The states that an operator's action leads to, by the error code that it stores."""
