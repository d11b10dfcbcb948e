"""Parse Brevo's transactional webhooks."""

from typing import Final

from outbox_mail.mail.feedback.classifier import BounceLabel, find_status_code
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.parsers import fields

_KINDS: Final[dict[str, FeedbackKind | BounceLabel]] = {
    "delivered": FeedbackKind.DELIVERED,
    "deferred": FeedbackKind.DEFERRED,
    "hard_bounce": BounceLabel.HARD,
    "invalid_email": BounceLabel.HARD,
    "soft_bounce": BounceLabel.SOFT,
    "spam": FeedbackKind.COMPLAINT,
    "complaint": FeedbackKind.COMPLAINT,
    "blocked": FeedbackKind.DROPPED,
    "error": FeedbackKind.DROPPED,
}


def parse_notification(event: fields.Notification) -> list[Feedback]:
    """Return the feedback in one Brevo event. Raises ``ValueError`` if the event is malformed."""
    kind = _KINDS.get(fields.require_text(event, "event"))
    if kind is None:
        return []
    text = fields.read_text(event, "reason")
    header = fields.read_text(event, "message-id")
    return [
        Feedback(
            # The event's "id" field identifies the webhook, not the event.
            event_key=fields.compute_event_key([event.get(key) for key in ("message-id", "ts_epoch", "ts_event")]),
            kind=fields.resolve_kind(kind, "", text),
            recipient=fields.require_text(event, "email"),
            message_id=fields.read_message_id(fields.parse_embedded_json(fields.read_text(event, "X-Mailin-custom"))),
            provider_message_id=header.strip("<>") or None,
            message_id_header=header,
            code=find_status_code(text),
            text=text,
            occurred_at=fields.read_time(event, "ts_event"),
        )
    ]
