"""App configuration. Add ``outbox_mail.django`` to ``INSTALLED_APPS``."""

from __future__ import annotations

from django.apps import AppConfig
from django.core.checks import register

from outbox_mail.django.checks import check_settings


class OutboxMailConfig(AppConfig):
    """The Django app that provides the outbox migrations, admin and system checks."""

    name = "outbox_mail.django"
    label = "outbox_mail"
    verbose_name = "Outbox"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks."""
        register(check_settings)
