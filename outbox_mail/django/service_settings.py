"""Derives the service's settings from a Django project's settings."""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

lazy import django
lazy from django.apps import apps
lazy from django.conf import settings

from outbox_mail.config.django_settings import read_django_variables, read_variable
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
    return load_settings(**build_service_overrides())


def build_service_overrides() -> dict[str, str]:
    """Return the result of ``build_service_variables()`` as arguments for ``load_settings()``."""
    return {name.removeprefix(PREFIX).lower(): value for name, value in build_service_variables().items()}


def has_database_variable() -> bool:
    """Return whether a URL names the outbox database, in which case Django's database is not used."""
    return bool(read_variable("OUTBOX_MAIL_DATABASE_URL") or read_variable("OUTBOX_MAIL_DATABASE_URL_FILE"))


def build_service_variables() -> dict[str, str]:
    """Return the ``OUTBOX_MAIL_*`` variables that follow from Django's own settings, such as ``DATABASES``."""
    defaults = {}
    if settings.is_overridden("DEFAULT_FROM_EMAIL") and settings.DEFAULT_FROM_EMAIL:
        defaults["OUTBOX_MAIL_DEFAULT_SENDER"] = str(settings.DEFAULT_FROM_EMAIL)
    if not Path("templates").is_dir():
        # Use an empty template source, because a missing default template directory is an error.
        defaults["OUTBOX_MAIL_TEMPLATES"] = EMPTY_SOURCE
    given = {*os.environ, *read_django_variables()}
    variables = {name: value for name, value in defaults.items() if name not in given}
    # Without psycopg, the CLI names the extra to install.
    if not has_database_variable() and not check_database(get_outbox_alias()) and find_spec("psycopg"):
        variables["OUTBOX_MAIL_DATABASE_URL"] = build_outbox_database_url()
    if stores := find_attachment_stores().values():
        configured = clean_environment_value(read_variable("OUTBOX_MAIL_ATTACHMENT_STORES"))
        listed = [*configured.split(","), *map(str, stores)]
        variables["OUTBOX_MAIL_ATTACHMENT_STORES"] = ",".join(dict.fromkeys(filter(None, map(str.strip, listed))))
    return variables
