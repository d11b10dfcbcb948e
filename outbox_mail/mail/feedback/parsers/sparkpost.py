"""Parse SparkPost's event webhooks."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "delivery": FeedbackKind.DELIVERED,
    "delay": FeedbackKind.DEFERRED,
    "bounce": BounceLabel.SOFT,
    "out_of_band": BounceLabel.SOFT,
    "spam_complaint": FeedbackKind.COMPLAINT,
    "policy_rejection": FeedbackKind.DROPPED,
    "generation_failure": FeedbackKind.DROPPED,
    "generation_rejection": FeedbackKind.DROPPED,
}
_BOUNCE_CLASSES: Final[dict[str, FeedbackKind | BounceLabel | None]] = {
    "1": BounceLabel.NONE,
    "40": BounceLabel.NONE,
    "10": BounceLabel.HARD,
    "30": BounceLabel.HARD,
    "25": FeedbackKind.DROPPED,
    "26": FeedbackKind.DROPPED,
    # Auto-replies, requests to subscribe or unsubscribe, and challenges are not delivery failures.
    "60": None,
    "80": None,
    "90": None,
    "100": None,
}


def parse_notification(notification: fields.Notification) -> list[Feedback]:
    """Return the feedback in one SparkPost event. Raises ``ValueError`` if the event is malformed."""
    if not isinstance(notification.get("msys"), dict):
        raise ValueError("msys is missing")  # noqa: TRY004 - the input is invalid, not the caller's code
    event = notification["msys"].get("message_event") or notification["msys"].get("gen_event")
    if event is None:
        return []
    kind = _KINDS.get(fields.require_text(event, "type"))
    bounce_class = fields.read_text(event, "bounce_class")
    if kind is BounceLabel.SOFT:
        kind = _BOUNCE_CLASSES.get(bounce_class, kind)
    if kind is None:
        return []
    text = fields.read_text(event, "raw_reason") or fields.read_text(event, "reason")
    return [
        Feedback(
            event_key=fields.read_text(event, "event_id") or fields.compute_event_key(event),
            kind=fields.resolve_kind(kind, fields.read_text(event, "error_code"), text),
            recipient=fields.require_text(event, "rcpt_to"),
            message_id=fields.read_message_id(event.get("rcpt_meta")),
            provider_message_id=fields.read_text(event, "transmission_id") or None,
            code=find_status_code(text) or bounce_class,
            text=text,
            occurred_at=fields.read_time(event, "timestamp"),
        )
    ]
