"""Parse the events of SendGrid's Event Webhook."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "delivered": FeedbackKind.DELIVERED,
    "deferred": FeedbackKind.DEFERRED,
    "bounce": BounceLabel.HARD,
    "spamreport": FeedbackKind.COMPLAINT,
    "dropped": FeedbackKind.DROPPED,
}
_ADDRESS_CAUSES: Final = frozenset({"Invalid Address", "Mailbox Unavailable", "Unclassified", ""})
"""The bounce classifications that are compatible with a missing mailbox."""


def parse_notification(event: fields.Notification) -> list[Feedback]:
    """Return the feedback in one SendGrid event. Raises ``ValueError`` if the event is malformed."""
    kind = _KINDS.get(fields.require_text(event, "event"))
    if kind is None:
        return []
    bounce_type = fields.read_text(event, "type")
    cause = fields.read_text(event, "bounce_classification")
    if kind is BounceLabel.HARD and (bounce_type not in {"bounce", ""} or cause not in _ADDRESS_CAUSES):
        kind = BounceLabel.SOFT
    text = fields.read_text(event, "reason") or fields.read_text(event, "response")
    status = fields.read_text(event, "status")
    return [
        Feedback(
            event_key=fields.read_text(event, "sg_event_id") or fields.compute_event_key(event),
            kind=fields.resolve_kind(kind, status, text),
            recipient=fields.require_text(event, "email"),
            message_id=fields.read_message_id(event),
            # SendGrid appends routing information to the id that it returned for the email.
            provider_message_id=fields.read_text(event, "sg_message_id").partition(".")[0] or None,
            message_id_header=fields.read_text(event, "smtp-id"),
            code=find_status_code(text, status) or bounce_type,
            text=text,
            occurred_at=fields.read_time(event, "timestamp"),
        )
    ]
