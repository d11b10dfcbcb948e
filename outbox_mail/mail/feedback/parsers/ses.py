"""Parse the Amazon SES events that Amazon SNS delivers."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

# Each event type maps to its kind, the key of its details object, and the key of that object's recipient list.
_EVENTS: Final[dict[str, tuple[FeedbackKind | BounceLabel, str, str]]] = {
    "Delivery": (FeedbackKind.DELIVERED, "delivery", "recipients"),
    "DeliveryDelay": (FeedbackKind.DEFERRED, "deliveryDelay", "delayedRecipients"),
    "Bounce": (BounceLabel.NONE, "bounce", "bouncedRecipients"),
    "Complaint": (FeedbackKind.COMPLAINT, "complaint", "complainedRecipients"),
    "Reject": (FeedbackKind.DROPPED, "mail", "destination"),
}
_NOT_COMPLAINTS: Final = frozenset({"not-spam", "auth-failure"})
_LABELS: Final = {"Permanent": BounceLabel.HARD, "Undetermined": BounceLabel.NONE}


def parse_notification(notification: fields.Notification) -> list[Feedback]:
    """Return the feedback in an SNS message or a raw SES event. Raises ``ValueError`` if it is malformed."""
    if "Type" not in notification:
        return _parse_event(notification)
    if notification["Type"] != "Notification":
        return []
    event = fields.parse_embedded_json(fields.require_text(notification, "Message"))
    # SES tests a new topic with a message in plain text.
    return _parse_event(event) if isinstance(event, dict) else []


def read_bounce_label(bounce_type: str, subtype: str) -> FeedbackKind | BounceLabel:
    """Return the meaning of SES's type and subtype for a bounce."""
    if "Suppress" in subtype or subtype == "UnsubscribedRecipient":
        return FeedbackKind.DROPPED
    return _LABELS.get(bounce_type, BounceLabel.SOFT)


def is_automatic_reply(bounce_type: str, subtype: str, *, has_report: bool) -> bool:
    """Return whether a bounce is an out-of-office reply, which SES reports without a status or a diagnostic."""
    return (bounce_type, subtype) == ("Transient", "General") and not has_report


def _read_message_id_header(event: fields.Notification) -> str:
    """Return the Message-ID with which the email was submitted. SES replaces it before delivery."""
    for header in fields.read_list(event, "mail", "headers"):
        if fields.read_text(header, "name").lower() == "message-id":
            return fields.read_text(header, "value")
    return ""


def _parse_event(event: fields.Notification) -> list[Feedback]:
    name = fields.read_text(event, "notificationType") or fields.require_text(event, "eventType")
    if name not in _EVENTS:
        return []
    kind, section, recipients_key = _EVENTS[name]
    details = event.get(section)
    if fields.read_text(details, "complaintFeedbackType") in _NOT_COMPLAINTS:
        return []
    subtype = fields.read_text(details, "bounceSubType") or fields.read_text(details, "complaintSubType")
    bounce_type = fields.read_text(details, "bounceType")
    if name == "Bounce" or "Suppress" in subtype:
        kind = read_bounce_label(bounce_type, subtype)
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
        status = fields.read_text(recipient, "status")
        if is_automatic_reply(
            bounce_type, subtype, has_report=bool(text or status or fields.read_text(recipient, "action"))
        ):
            continue
        feedback.append(
            Feedback(
                event_key=event_key,
                kind=fields.resolve_kind(kind, status, text),
                recipient=fields.read_text(recipient) or fields.read_text(recipient, "emailAddress"),
                message_id=fields.read_message_id(fields.read_value(event, "mail", "tags")),
                provider_message_id=fields.read_text(event, "mail", "messageId") or None,
                message_id_header=_read_message_id_header(event),
                code=find_status_code(text, status) or subtype,
                text=text,
                occurred_at=fields.read_time(details, "timestamp"),
            )
        )
    return feedback
