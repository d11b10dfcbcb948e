"""Build webhook notifications in the format of each API provider."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from outbox_mail.mail.feedback.model import FeedbackKind

OCCURRED_AT = datetime(2025, 3, 4, 5, 6, 7, tzinfo=UTC)
TOPIC = "arn:aws:sns:eu-west-1:123456789012:mail-feedback"
_ISO_TIME = "2025-03-04T05:06:07.000Z"
_UNIX_TIME = int(OCCURRED_AT.timestamp())

Notification = dict[str, Any]


def _choose(kind: FeedbackKind, *values: Any) -> Any:
    """Choose among the values for deferred, soft bounce, delivered, dropped, hard bounce and complaint."""
    return dict(zip(FeedbackKind, values, strict=True))[kind]


def _build_sendgrid(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    return {
        "event": _choose(kind, "deferred", "bounce", "delivered", "dropped", "bounce", "spamreport"),
        **_choose(kind, {}, {"type": "blocked"}, {}, {}, {"type": "bounce"}, {}),
        "email": to,
        "sg_event_id": f"{kind}-{id_}",
        "sg_message_id": f"{id_}.recvd-7c9-1-65E5-B.0",
        "reason": reply,
        "timestamp": _UNIX_TIME,
        **metadata,
    }


def _build_postmark(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    common = {"MessageID": id_, "Details": reply, "Metadata": metadata}
    if kind is FeedbackKind.DELIVERED:
        return {"RecordType": "Delivery", "Recipient": to, "DeliveredAt": "2025-03-04T00:06:07.0000000-05:00", **common}
    return {
        "RecordType": "SpamComplaint" if kind is FeedbackKind.COMPLAINT else "Bounce",
        # Postmark has no type for a delay.
        "Type": _choose(kind, "Transient", "SoftBounce", None, "ManuallyDeactivated", "HardBounce", "SpamComplaint"),
        "ID": 4_000_000_000_000_000_001,
        "Email": to,
        "BouncedAt": _ISO_TIME,
        **common,
    }


def _build_mailgun(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    return {
        "signature": {"timestamp": str(_UNIX_TIME), "token": "t", "signature": "s"},
        "event-data": {
            "id": f"{kind}-{id_}",
            "event": _choose(kind, "failed", "failed", "delivered", "failed", "failed", "complained"),
            "severity": _choose(kind, "temporary", "permanent", None, "permanent", "permanent", None),
            "reason": _choose(kind, "generic", "old", None, "suppress-bounce", "bounce", None),
            "recipient": to,
            "timestamp": float(_UNIX_TIME),
            "message": {"headers": {"message-id": id_}},
            "delivery-status": {"message": reply},
            "user-variables": metadata,
        },
    }


def _build_resend(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    name = _choose(kind, "delivery_delayed", "bounced", "delivered", "suppressed", "bounced", "complained")
    data: Notification = {"email_id": id_, "to": [to], "tags": metadata}
    if name == "bounced":
        type_, subtype = ("Permanent", "General") if kind is FeedbackKind.HARD_BOUNCE else ("Transient", "MailboxFull")
        data["bounce"] = {"type": type_, "subType": subtype, "message": reply}
    return {"type": f"email.{name}", "created_at": _ISO_TIME, "data": data}


def _build_brevo(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    return {
        "event": _choose(kind, "deferred", "soft_bounce", "delivered", "blocked", "hard_bounce", "spam"),
        "id": 77,
        "email": to,
        "message-id": f"<{id_}>",
        "reason": reply,
        "date": "2025-03-04 06:06:07",
        "ts_event": _UNIX_TIME,
        "ts_epoch": _UNIX_TIME * 1000,
        "X-Mailin-custom": json.dumps(metadata),
    }


def _build_sparkpost(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    event = {
        "type": _choose(kind, "delay", "bounce", "delivery", "policy_rejection", "out_of_band", "spam_complaint"),
        "bounce_class": _choose(kind, "21", "22", None, "25", "10", None),
        "event_id": f"{kind}-{id_}",
        "message_id": "not-the-transmission",
        "transmission_id": id_,
        "rcpt_to": to,
        "raw_reason": reply,
        "rcpt_meta": metadata,
        "timestamp": str(_UNIX_TIME),
    }
    return {"msys": {"message_event": event}}


def build_ses_event(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    """Build an SES event without its SNS envelope."""
    listed = [{"emailAddress": to, "diagnosticCode": reply}]
    name, details = _choose(
        kind,
        ("DeliveryDelay", {"delayedRecipients": listed}),
        ("Bounce", {"bounceType": "Transient", "bounceSubType": "MailboxFull", "bouncedRecipients": listed}),
        ("Delivery", {"recipients": [to], "smtpResponse": reply}),
        ("Bounce", {"bounceType": "Permanent", "bounceSubType": "Suppressed", "bouncedRecipients": listed}),
        ("Bounce", {"bounceType": "Permanent", "bounceSubType": "General", "bouncedRecipients": listed}),
        ("Complaint", {"complaintSubType": None, "complainedRecipients": [{"emailAddress": to}]}),
    )
    return {
        "eventType": name,
        "mail": {"messageId": id_, "destination": [to], "tags": {key: [value] for key, value in metadata.items()}},
        name[0].lower() + name[1:]: {"timestamp": _ISO_TIME, **details},
    }


def _build_sns_message(kind: FeedbackKind, id_: str, to: str, reply: str, metadata: dict[str, str]) -> Notification:
    event = build_ses_event(kind, id_, to, reply, metadata)
    return {"Type": "Notification", "MessageId": f"{kind}-{id_}", "TopicArn": TOPIC, "Message": json.dumps(event)}


BUILDERS: dict[str, Callable[[FeedbackKind, str, str, str, dict[str, str]], Notification]] = {
    "brevo": _build_brevo,
    "mailgun": _build_mailgun,
    "postmark": _build_postmark,
    "resend": _build_resend,
    "sendgrid": _build_sendgrid,
    "ses": _build_sns_message,
    "sparkpost": _build_sparkpost,
}


def build_notification(
    provider: str, kind: FeedbackKind, provider_message_id: str, recipient: str, reply: str = "", **metadata: str
) -> Notification:
    """Build one notification. ``reply`` is the response of the recipient's mail server."""
    return BUILDERS[provider](kind, provider_message_id, recipient, reply, metadata)
