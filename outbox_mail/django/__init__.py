"""Send Django's email through the outbox. Requires the ``django`` extra."""

from outbox_mail.django.options import email_options

# Workers import this package without Django installed.
lazy from outbox_mail.django.email_backend import EmailBackend

__all__ = ["EmailBackend", "email_options"]
