"""Parse the Amazon SES events that Amazon SNS delivers."""

from __future__ import annotations

from typing import Final

from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

# Each event type maps to its kind, the key of its details object, and the key of that object's recipient list.
_EVENTS: Final = {
    "Delivery": (FeedbackKind.DELIVERED, "delivery", "recipients"),
    "DeliveryDelay": (FeedbackKind.DEFERRED, "deliveryDelay", "delayedRecipients"),
    "Bounce": (FeedbackKind.SOFT_BOUNCE, "bounce", "bouncedRecipients"),
    "Complaint": (FeedbackKind.COMPLAINT, "complaint", "complainedRecipients"),
    "Reject": (FeedbackKind.DROPPED, "mail", "destination"),
}
_NOT_COMPLAINTS: Final = frozenset({"not-spam", "auth-failure"})


def parse_notification(notification: fields.Notification) -> list[Feedback]:
    """Return the feedback in an SNS message or a raw SES event. Raises ``ValueError`` if it is malformed."""
    if "Type" not in notification:
        return _parse_event(notification)
    if notification["Type"] != "Notification":
        return []
    event = fields.parse_embedded_json(fields.require_text(notification, "Message"))
    # SES tests a new topic with a message in plain text.
    return _parse_event(event) if isinstance(event, dict) else []


def _parse_event(event: fields.Notification) -> list[Feedback]:
    name = fields.read_text(event, "notificationType") or fields.require_text(event, "eventType")
    if name not in _EVENTS:
        return []
    kind, section, recipients_key = _EVENTS[name]
    details = event.get(section)
    if fields.read_text(details, "complaintFeedbackType") in _NOT_COMPLAINTS:
        return []
    subtype = fields.read_text(details, "bounceSubType") or fields.read_text(details, "complaintSubType")
    if "Suppress" in subtype or subtype == "UnsubscribedRecipient":
        kind = FeedbackKind.DROPPED
    elif fields.read_text(details, "bounceType") == "Permanent":
        kind = FeedbackKind.HARD_BOUNCE
    recipients = fields.read_list(details, recipients_key)
    if not recipients:
        raise ValueError(f"{section}.{recipients_key} is missing")
    if kind is FeedbackKind.COMPLAINT and len(recipients) > 1:
        # If the mailbox provider does not say who complained, SES lists every recipient at that provider.
        recipients = [""]
    event_key = fields.compute_event_key(event)
    summary = fields.read_text(details, "smtpResponse") or fields.read_text(event, "reject", "reason")
    feedback = []
    for recipient in recipients:
        text = fields.read_text(recipient, "diagnosticCode") or summary
        status_code = fields.find_status_code(f"{text} {fields.read_text(recipient, 'status')}")
        feedback.append(
            Feedback(
                event_key=event_key,
                kind=fields.correct_bounce_kind(kind, status_code, text),
                recipient=fields.read_text(recipient) or fields.read_text(recipient, "emailAddress"),
                message_id=fields.read_message_id(fields.read_value(event, "mail", "tags")),
                provider_message_id=fields.read_text(event, "mail", "messageId") or None,
                code=status_code or subtype,
                text=text,
                occurred_at=fields.read_time(details, "timestamp"),
            )
        )
    return feedback
