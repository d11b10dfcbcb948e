"""Loads the settings of the project under test."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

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
    values.update(provider_url="memory:", providers="")
    return load_settings(**values)
