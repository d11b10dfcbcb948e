"""Find the parser for a provider's webhook notifications."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from outbox_mail.mail.feedback.model import Feedback
from outbox_mail.mail.feedback.parsers import brevo, mailgun, postmark, resend, sendgrid, ses, sparkpost
from outbox_mail.mail.feedback.parsers.fields import Notification

FeedbackParser = Callable[[Notification], Iterable[Feedback]]
"""A pure function that returns the feedback in one notification, which is empty for events such as clicks.

It raises ``ValueError`` if the notification is malformed. The error message must not quote the notification.
"""

BUILT_IN_PARSERS: Final[Mapping[str, FeedbackParser]] = {
    "brevo": brevo.parse_notification,
    "mailgun": mailgun.parse_notification,
    "postmark": postmark.parse_notification,
    "resend": resend.parse_notification,
    "sendgrid": sendgrid.parse_notification,
    "ses": ses.parse_notification,
    "sparkpost": sparkpost.parse_notification,
}


def find_parser(provider: object) -> FeedbackParser | None:
    """Return a plug-in's optional ``parse_feedback`` method or the built-in parser, or None if there is neither."""
    return getattr(provider, "parse_feedback", None) or BUILT_IN_PARSERS.get(getattr(provider, "name", ""))
