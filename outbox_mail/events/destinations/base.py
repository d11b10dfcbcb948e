"""The interface that every event destination implements."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol, Self

from outbox_mail.events.event import OutgoingEvent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult


@dataclass(frozen=True, slots=True)
class DestinationCapabilities:
    """The optional guarantees that a destination provides."""

    idempotency_seconds: float = 0
    """The period during which the destination deduplicates a resent event, or 0 if it does not deduplicate."""


class Destination(Protocol):
    """The interface for delivering events to another system.

    One instance is shared by all threads of a process, and connects on first use.
    """

    capabilities: DestinationCapabilities

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """Create the destination from its TOML table in the destinations file.

        The table contains only the keys specific to this destination type. Values of the form ``env:NAME`` refer to
        environment variables. Raises ``ConfigurationError`` if a key is invalid or unknown.
        """

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Send the event before the deadline. Return ``SendResult.all_accepted(event.recipients)`` on success.

        On failure, raise ``ProviderError``. Its ``error_class`` attribute determines whether the event is retried.
        """

    def close(self) -> None:
        """Close pooled connections. Safe to call more than once."""
