"""Loads the settings and templates of the project under test."""

import sys
from collections.abc import Mapping
from typing import Any

import psycopg

from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.database_source import DatabaseSource
from outbox_mail.mail.templates.storage.sources import open_template_sources
from outbox_mail.outbox.db.qualifying_cursor import use_qualifying_cursors
from outbox_mail.settings import Settings, load_settings


def load_project_settings(overrides: Mapping[str, Any], database_url: str | None = None) -> Settings:
    """Load the settings that the project's workers use, including Django's defaults, and apply ``overrides``.

    The in-memory provider is always selected, so no real email is sent.
    """
    values: dict[str, Any] = {}
    registry = sys.modules.get("django.apps")
    if registry is not None and registry.apps.ready and registry.apps.is_installed("outbox_mail.django"):
        values.update(registry.apps.get_app_config("outbox_mail").build_service_overrides())
    values.update(overrides)
    # The setting is required, even if nothing connects to the database.
    values["database_url"] = database_url or "postgresql://sqlite.invalid/unused"
    values.update(provider_url="memory:", providers="", account_provider="none")
    return load_settings(**values)


def open_project_templates(settings: Settings, database_url: str) -> Templates:
    """Open the project's templates. ``database_url`` is empty on SQLite, which cannot store templates."""

    def connect() -> psycopg.Connection[Any]:
        connection = psycopg.connect(database_url, autocommit=True)
        use_qualifying_cursors(connection)
        return connection

    stored = DatabaseSource(connect) if database_url else None
    sources = open_template_sources(settings.template_sources, stored)
    return Templates(sources, default_locale=settings.default_locale, hook=settings.template_hook)
