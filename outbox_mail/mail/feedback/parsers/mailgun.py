"""Parse Mailgun's webhooks."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "delivered": FeedbackKind.DELIVERED,
    "failed": BounceLabel.NONE,
    "complained": FeedbackKind.COMPLAINT,
    "rejected": FeedbackKind.DROPPED,
}
_LABELS: Final = {"bounce": BounceLabel.HARD, "generic": BounceLabel.NONE, "": BounceLabel.NONE}


def parse_notification(notification: fields.Notification) -> list[Feedback]:
    """Return the feedback in one Mailgun notification. Raises ``ValueError`` if the notification is malformed."""
    name = fields.require_text(notification, "event-data", "event")
    kind = _KINDS.get(name)
    if kind is None:
        return []
    event = notification["event-data"]
    status = event.get("delivery-status")
    reason = fields.read_text(event, "reason")
    text = (
        fields.read_text(status, "message")
        or fields.read_text(status, "description")
        or fields.read_text(event, "reject", "reason")
    )
    codes = f"{fields.read_text(status, 'code')} {fields.read_text(status, 'enhanced-code')}"
    header = fields.read_text(event, "message", "headers", "message-id")
    if name == "failed":
        kind = _read_failure(fields.read_text(event, "severity"), reason)
    # A rejection applies to the whole email, so it may name no recipient.
    read_recipient = fields.read_text if name == "rejected" else fields.require_text
    return [
        Feedback(
            # The id is unique only within a day.
            event_key=fields.compute_event_key([event.get(key) for key in ("id", "timestamp")]),
            kind=fields.resolve_kind(kind, codes, f"{text} {fields.read_text(status, 'description')}"),
            recipient=read_recipient(event, "recipient"),
            message_id=fields.read_message_id(event.get("user-variables")),
            provider_message_id=header.strip("<>") or None,
            message_id_header=header,
            code=find_status_code(codes, text) or reason,
            text=text,
            occurred_at=fields.read_time(event, "timestamp"),
        )
    ]


def _read_failure(severity: str, reason: str) -> FeedbackKind | BounceLabel:
    if severity == "temporary":
        return FeedbackKind.DEFERRED
    if reason.startswith("suppress-"):
        return FeedbackKind.DROPPED
    return _LABELS.get(reason, BounceLabel.SOFT) if severity == "permanent" else BounceLabel.SOFT
