"""The interface that a channel (email or events) implements to have its messages delivered."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, runtime_checkable
from uuid import UUID

from psycopg import Connection

from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.provider import PreparedMessage, RecipientOutcome, SendResult
from outbox_mail.outbox.records import Outbox


@dataclass(frozen=True, slots=True)
class DeliveryPolicy:
    """The retry and expiry rules for one kind of message, such as the emails that use one template.

    A field that is None does not override the global default.
    """

    max_attempts: int | None = None
    expires_after_seconds: float | None = None
    duplicate_rather_than_late: bool = False
    """Whether to allow immediate failover when the first provider may already have sent the message."""
    duplicates_matter: bool = True
    """Whether to fail the message after ``max_attempts`` tries that may each have delivered a duplicate.

    This limit applies even during a provider outage.
    """
    at_most_once: bool = False
    """Whether a message that may already have been delivered becomes FAILED instead of being retried."""


class MessageRoute(NamedTuple):
    """The providers that may send a message, in order of preference, and the domain of each of its recipients."""

    id: UUID
    providers: Sequence[str]
    domains: Sequence[str] = ()
    may_change: bool = False
    """Whether the message may have other providers once it has been prepared, or after some time."""
    lane: str | None = None
    """The name by which the emails that wait for the same limit take turns."""
    account: str | None = None


@runtime_checkable
class SecretStore(Protocol):
    """An optional interface for a channel whose rows contain secrets."""

    def remove_secrets(self, connection: Connection[Any], ids: Sequence[UUID]) -> None:
        """Remove the stored secrets from messages that were marked SENT after reaching only some recipients."""

    def plan_encryption(self, message: Any) -> Callable[[Connection[Any]], None] | None:
        """Return a write that encrypts a claimed message's secrets, or None if none is needed. This must not raise."""


class Channel(Protocol):
    """The interface for loading one type of message, such as email, and preparing it for sending.

    Implementations must be thread-safe.
    """

    @property
    def outbox(self) -> Outbox:
        """The channel's table and column names."""

    def list_at_most_once_kinds(self) -> Sequence[str]:
        """Return the kinds of message, such as email template names, that must never be sent twice.

        If each row names its provider (``Outbox.route``), return provider names instead. Raises ``TemplateError`` if
        the templates cannot be read.
        """

    def get_policy(self, message: Any) -> DeliveryPolicy:
        """Return the delivery policy for a claimed message. This must not raise."""

    def read(self, row: Mapping[str, Any]) -> ClaimedMessage:
        """Build a message object from a claimed database row. This must not raise, even if the row is invalid."""

    def prepare(self, message: Any) -> PreparedMessage:
        """Return the message in the form that providers send. Raise ``DeliveryError`` if it cannot be prepared."""

    def find_routes(self, connection: Connection[Any], routes: Any, ids: Sequence[UUID]) -> Iterable[MessageRoute]:
        """Return where each of these unclaimed messages would go, so that its limits can be applied before a claim."""


class RecipientScreen(Protocol):
    """Removes suppressed recipients before a message is dispatched, so that no circuit breaker counts them.

    Implementations must be thread-safe.
    """

    def remove_suppressed(
        self, message: Any, row: Mapping[str, Any], prepared: Any
    ) -> tuple[PreparedMessage, Mapping[str, RecipientOutcome]]:
        """Return the message without its suppressed recipients, and a refusal for each of those recipients.

        Raises ``DeliveryError`` if the recipients cannot be checked.
        """

    def record_refusals(self, message: Any, provider: str, result: SendResult) -> None:
        """Learn from the recipients that a provider refused. This must not raise, because the message may be sent."""
