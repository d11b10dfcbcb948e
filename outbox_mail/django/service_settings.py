"""Derives the service's settings from a Django project's settings."""

import os
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path

lazy import django
lazy from django.apps import apps
lazy from django.conf import settings

from outbox_mail.config.django_project import UNREAD_SETTINGS_ADVICE, UNREAD_SETTINGS_CHECK_ID, describe_unread_settings
from outbox_mail.config.environment import PREFIX, clean_environment_value
lazy from outbox_mail.django.checks import check_database
lazy from outbox_mail.django.database import build_outbox_database_url, get_outbox_alias
lazy from outbox_mail.django.mailers import find_attachment_stores
lazy from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
lazy from outbox_mail.settings import Settings, load_settings


def load_application_settings() -> Settings:
    """Load the settings from the environment, completed by Django's settings if this process uses Django."""
    conf = sys.modules.get("django.conf")
    if conf is None or not (conf.settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE")):
        return load_settings()

    if not apps.ready:
        django.setup()
    # A project that only hosts the workers may not list the app, which otherwise reports this.
    report_unread_settings()
    return load_settings(**build_service_overrides())


@cache
def report_unread_settings() -> None:
    """Write the Django settings that have no effect to stderr, once in each process."""
    if UNREAD_SETTINGS_CHECK_ID in settings.SILENCED_SYSTEM_CHECKS:
        return
    # The project's log handlers may write to a command's stdout, or send email before the apps are ready.
    if problem := describe_unread_settings():
        print(f"Warning: {problem}. {UNREAD_SETTINGS_ADVICE}.", file=sys.stderr)  # noqa: T201


def build_service_overrides() -> dict[str, str]:
    """Return the result of ``build_service_variables()`` as arguments for ``load_settings()``."""
    return {name.removeprefix(PREFIX).lower(): value for name, value in build_service_variables().items()}


def has_database_variable() -> bool:
    """Return whether the environment names the outbox database, in which case Django's database is not used."""
    return bool(os.environ.get("OUTBOX_MAIL_DATABASE_URL") or os.environ.get("OUTBOX_MAIL_DATABASE_URL_FILE"))


def build_service_variables() -> dict[str, str]:
    """Return the ``OUTBOX_MAIL_*`` variables that the Django project's settings add to the environment."""
    defaults = {}
    if settings.is_overridden("DEFAULT_FROM_EMAIL") and settings.DEFAULT_FROM_EMAIL:
        defaults["OUTBOX_MAIL_DEFAULT_SENDER"] = str(settings.DEFAULT_FROM_EMAIL)
    if not Path("templates").is_dir():
        # Use an empty template source, because a missing default template directory is an error.
        defaults["OUTBOX_MAIL_TEMPLATES"] = EMPTY_SOURCE
    variables = {name: value for name, value in defaults.items() if name not in os.environ}
    # Without psycopg, the CLI names the extra to install.
    if not has_database_variable() and not check_database(get_outbox_alias()) and find_spec("psycopg"):
        variables["OUTBOX_MAIL_DATABASE_URL"] = build_outbox_database_url()
    if stores := find_attachment_stores().values():
        configured = clean_environment_value(os.environ.get("OUTBOX_MAIL_ATTACHMENT_STORES", ""))
        listed = [*configured.split(","), *map(str, stores)]
        variables["OUTBOX_MAIL_ATTACHMENT_STORES"] = ",".join(dict.fromkeys(filter(None, map(str.strip, listed))))
    return variables
