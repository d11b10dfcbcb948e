"""Parse Resend's webhooks."""

import re
from typing import Final

from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields, ses

_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "email.delivered": FeedbackKind.DELIVERED,
    "email.delivery_delayed": FeedbackKind.DEFERRED,
    "email.bounced": BounceLabel.NONE,
    "email.complained": FeedbackKind.COMPLAINT,
    "email.suppressed": FeedbackKind.DROPPED,
    "email.failed": FeedbackKind.DROPPED,
}
_WORD_SEPARATOR: Final = re.compile(r"[\s<>()\[\],;:]+")


def parse_notification(event: fields.Notification) -> list[Feedback]:
    """Return the feedback in one Resend event. Raises ``ValueError`` if the event is malformed."""
    kind = _KINDS.get(fields.require_text(event, "type"))
    if kind is None:
        return []
    data = event.get("data")
    bounce_type, subtype = (fields.read_text(data, "bounce", key) for key in ("type", "subType"))
    diagnostic = " ".join(filter(None, map(fields.read_text, fields.read_list(data, "bounce", "diagnosticCode"))))
    text = (
        diagnostic
        or fields.read_text(data, "bounce", "message")
        or fields.read_text(data, "suppressed", "message")
        or fields.read_text(data, "failed", "reason")
    )
    status_code = find_status_code(text)
    # Resend passes on the bounce types of Amazon SES.
    if isinstance(kind, BounceLabel):
        if ses.is_automatic_reply(bounce_type, subtype, has_report=bool(diagnostic or status_code)):
            return []
        kind = ses.read_bounce_label(bounce_type, subtype)
    recipients = fields.read_list(data, "to")
    # If the event lists several recipients, it does not say which of them it is about.
    recipient = fields.read_text(recipients[0]) if len(recipients) == 1 else ""
    return [
        Feedback(
            event_key=fields.compute_event_key(event),
            kind=fields.resolve_kind(kind, "", text),
            recipient=recipient,
            # Resend documents one event for each To recipient, but not how it reports on Cc and Bcc recipients.
            may_concern_copy=normalize_recipient(recipient) not in _WORD_SEPARATOR.split(text.lower()),
            message_id=fields.read_message_id(fields.read_value(data, "tags")),
            provider_message_id=fields.require_text(event, "data", "email_id"),
            message_id_header=fields.read_text(data, "message_id"),
            code=status_code or subtype,
            text=text,
            occurred_at=fields.read_time(event, "created_at"),
        )
    ]
