"""Send Django's email through the outbox. Requires the ``django`` extra."""

from outbox_mail.django.options import email_options

# Workers import this package without Django installed.
lazy from outbox_mail.django.email_backend import EmailBackend
lazy from outbox_mail.django.unsubscribe_links import get_message_unsubscribe_url

__all__ = ["EmailBackend", "email_options", "get_message_unsubscribe_url"]
