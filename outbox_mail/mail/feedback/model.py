"""The provider-independent form of a delivery notification, and the rule that combines several of them."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from uuid import UUID


class FeedbackKind(StrEnum):
    """The delivery state that a notification reports.

    Each member overrides the members listed before it, except that a delivery overrides only earlier soft bounces.
    It also overrides a drop by another provider.
    """

    DEFERRED = "deferred"
    """Delivery is delayed, and the provider says that it will try again."""
    SOFT_BOUNCE = "soft_bounce"
    """Delivery failed for a reason other than the address, such as a full mailbox or a spam filter."""
    DELIVERED = "delivered"
    DROPPED = "dropped"
    """The provider accepted the email but did not try to deliver it."""
    HARD_BOUNCE = "hard_bounce"
    """The address does not exist."""
    COMPLAINT = "complaint"


class FeedbackGroup(StrEnum):
    """The feedback by which lists filter emails. One affected recipient is enough."""

    BOUNCED = "bounced"
    """A hard bounce, a soft bounce that no delivery followed, a drop, or a recipient left out while sending."""
    COMPLAINED = "complained"

    @property
    def kinds(self) -> tuple[FeedbackKind, ...]:
        """The kinds of notification in the group."""
        if self is FeedbackGroup.COMPLAINED:
            return (FeedbackKind.COMPLAINT,)
        return FeedbackKind.SOFT_BOUNCE, FeedbackKind.DROPPED, FeedbackKind.HARD_BOUNCE


@dataclass(frozen=True, slots=True, kw_only=True)
class Feedback:
    """One notification about one recipient of an email. Text is sanitized and truncated when it is stored."""

    event_key: str
    """The provider's id for the notification, which stays the same when the provider repeats it."""
    kind: FeedbackKind
    recipient: str
    """The recipient's address, or an empty string if the provider does not say which recipient is meant."""
    message_id: UUID | None = None
    """The outbox's id for the email, if the notification contains it."""
    provider_message_id: str | None = None
    """The id that the provider returned when it accepted the email."""
    message_id_header: str = ""
    """The email's ``Message-ID``, which identifies the email if the outbox generated it."""
    may_concern_copy: bool = False
    """Whether the provider may have named the To recipient in a notification about a Cc or Bcc recipient."""
    code: str = ""
    """An enhanced status code such as ``5.1.1``, or the provider's name for the reason."""
    text: str = ""
    """The explanation from the provider or the receiving server, which may contain addresses."""
    occurred_at: datetime | None = None
    """An aware datetime. If it is None, the time of receipt is stored."""
    is_redacted: bool = False
    """Whether the worker that sent the email has already masked its secrets in ``text``."""


def combine_kinds(kinds: Iterable[FeedbackKind]) -> FeedbackKind | None:
    """Return a recipient's delivery state, which does not depend on the order or repetition of notifications."""
    return max(kinds, key=list(FeedbackKind).index, default=None)
