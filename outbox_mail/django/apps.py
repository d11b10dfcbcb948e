"""App configuration. Add ``outbox_mail.django`` to ``INSTALLED_APPS``."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.core.checks import register
from django.db import router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import pre_migrate

from outbox_mail.django.checks import check_settings
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.service_settings import build_service_overrides


class OutboxMailConfig(AppConfig):
    """The Django app that provides the outbox migrations, admin and system checks."""

    name = "outbox_mail.django"
    label = "outbox_mail"
    verbose_name = "Outbox"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks and the support for test databases without migrations."""
        register(check_settings)
        pre_migrate.connect(_create_tables_if_migrations_are_disabled, sender=self)

    def build_service_overrides(self) -> dict[str, str]:
        """Return the settings that workers take from this project. The test helpers find them through the registry."""
        return build_service_overrides()


def _create_tables_if_migrations_are_disabled(sender: AppConfig, using: str, **_: Any) -> None:
    """Create the real tables before Django creates them from the models, which lack most of their columns."""
    migrations_module, _is_explicit = MigrationLoader.migrations_module(sender.label)
    if migrations_module is None and using == get_outbox_alias() and router.allow_migrate(using, sender.label):
        from outbox_mail.django.upgrade import create_missing_tables  # noqa: PLC0415 - Alembic is slow to import

        create_missing_tables(using)
