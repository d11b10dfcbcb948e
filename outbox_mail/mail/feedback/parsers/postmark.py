"""Parse Postmark's delivery, bounce and spam complaint webhooks."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

# Auto-replies, subscription requests and challenges also arrive as bounces, and are ignored.
_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "Delivery": FeedbackKind.DELIVERED,
    # Postmark shows this type as "Undeliverable", and has stopped trying.
    "Transient": BounceLabel.SOFT,
    "HardBounce": BounceLabel.HARD,
    "BadEmailAddress": BounceLabel.HARD,
    "SoftBounce": BounceLabel.SOFT,
    "DnsError": BounceLabel.SOFT,
    "Blocked": BounceLabel.SOFT,
    "DMARCPolicy": BounceLabel.SOFT,
    "SpamNotification": BounceLabel.SOFT,
    "VirusNotification": BounceLabel.SOFT,
    "Unknown": BounceLabel.NONE,
    "SpamComplaint": FeedbackKind.COMPLAINT,
    "ManuallyDeactivated": FeedbackKind.DROPPED,
    "SMTPApiError": FeedbackKind.DROPPED,
}


def parse_notification(record: fields.Notification) -> list[Feedback]:
    """Return the feedback in one Postmark record. Raises ``ValueError`` if the record is malformed."""
    name = fields.require_text(record, "RecordType")
    if name == "Bounce":
        name = fields.require_text(record, "Type")
    kind = _KINDS.get(name)
    if kind is None:
        return []
    delivered = kind is FeedbackKind.DELIVERED
    text = fields.read_text(record, "Details") or fields.read_text(record, "Description")
    return [
        Feedback(
            # Only bounces and complaints have an ID.
            event_key=fields.compute_event_key([record.get(key) for key in ("ID", "MessageID", "DeliveredAt")]),
            kind=fields.resolve_kind(kind, "", text),
            recipient=fields.require_text(record, "Recipient" if delivered else "Email"),
            message_id=fields.read_message_id(record.get("Metadata")),
            provider_message_id=fields.read_text(record, "MessageID") or None,
            code=find_status_code(text) or ("" if delivered else name),
            text=text,
            occurred_at=fields.read_time(record, "DeliveredAt" if delivered else "BouncedAt"),
        )
    ]
