"""Django system checks for the outbox settings."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core import checks, mail
from django.db import connections, router

from outbox_mail.config.environment import clean_environment_value
from outbox_mail.django.anymail import validate_send_defaults
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.mailers import find_attachment_stores, find_outbox_mailers
from outbox_mail.django.options import merge_options, reject_keys_and_times
from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.templates.manifest import FILE_NAME, parse_manifest
from outbox_mail.mail.templates.storage.django_folders import exclude_django_templates
from outbox_mail.mail.templates.storage.layout import SUBJECT
from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Check the outbox's Django settings and return a warning for each problem. Warnings never prevent startup."""
    return [
        *_check_mailers(),
        *_check_send_defaults(),
        *_check_routers(),
        *_check_attachment_stores(),
        *_check_encryption_keys(),
        *_check_default_locale(),
    ]


def check_database(alias: str, setting: str = "OUTBOX_MAIL_DATABASE") -> list[checks.CheckMessage]:
    """Return a warning if ``alias`` is not a PostgreSQL database. ``setting`` names the setting that chose it."""
    if alias not in connections:
        problem = f"{setting}: DATABASES has no database with the alias {alias!r}."
        return [checks.Warning(problem, f"Available aliases: {', '.join(connections)}.", id="outbox_mail.W001")]
    connection = connections[alias]
    if connection.vendor == "postgresql":
        return []
    return [
        checks.Warning(
            f"Cannot send email: the outbox requires PostgreSQL, but {alias!r} is {connection.display_name}.",
            f"Use PostgreSQL for this database, or set {setting} to a PostgreSQL alias.",
            id="outbox_mail.W002",
        )
    ]


def _check_mailers() -> Iterator[checks.CheckMessage]:
    mailers = find_outbox_mailers()
    # Tests use a different email backend and may use a different database.
    if mailers or get_outbox_alias() not in connections:
        yield from check_database(get_outbox_alias())
    try:
        merge_options(reject_keys_and_times(getattr(settings, "OUTBOX_MAIL_OPTIONS", {})))
    except InvalidRequestError as problem:
        yield checks.Warning(f"Cannot send email with OUTBOX_MAIL_OPTIONS: {problem}", id="outbox_mail.W005")
    for alias, options in mailers.items():
        if not options:
            continue
        if options.get("using"):
            yield from check_database(options["using"], f"MAILERS[{alias!r}]['OPTIONS']['using']")
        try:
            mail.mailers[alias].resolve_options()
        except (mail.InvalidMailer, InvalidRequestError) as problem:
            yield checks.Warning(f"Cannot send email with the mailer {alias!r}: {problem}", id="outbox_mail.W005")


def _check_send_defaults() -> Iterator[checks.CheckMessage]:
    if not find_outbox_mailers():
        return
    try:
        validate_send_defaults()
    except InvalidRequestError as problem:
        yield checks.Warning(
            f"Cannot send email with Anymail's SEND_DEFAULTS: {problem}",
            "Move defaults that are meant for an Anymail backend to its own setting, such as MAILGUN_SEND_DEFAULTS.",
            id="outbox_mail.W005",
        )


def _check_routers() -> Iterator[checks.CheckMessage]:
    alias = get_outbox_alias()
    # Django would record the migrations as applied without running them.
    if find_outbox_mailers() and not check_database(alias) and not router.allow_migrate(alias, "outbox_mail"):
        yield checks.Warning(
            f"DATABASE_ROUTERS: a router prevents 'migrate' from creating or upgrading the outbox tables in {alias!r}.",
            _build_router_hint(),
            id="outbox_mail.W006",
        )


def _build_router_hint() -> str:
    migrate = "Run 'manage.py outbox_mail migrate' to apply the migrations that were skipped."
    shared_apps = getattr(settings, "SHARED_APPS", None)
    if shared_apps is None or any(app.startswith("outbox_mail.django") for app in shared_apps):
        return f"Allow the app 'outbox_mail' there, or set OUTBOX_MAIL_DATABASE. {migrate}"
    return (
        f"List 'outbox_mail.django' in SHARED_APPS, not in TENANT_APPS. {migrate} If a tenant's schema already has "
        "outbox tables, back them up and drop them: they hide the shared tables, and their email is not delivered."
    )


def _check_attachment_stores() -> Iterator[checks.CheckMessage]:
    for setting, store in find_attachment_stores().items():
        try:
            StorageRef.parse_folder(store)
        except ValueError as problem:
            hint = "Use a directory URL, such as 'file:///srv/mail-files'."
            yield checks.Warning(f"{setting}: {problem}.", hint, id="outbox_mail.W003")


def _check_encryption_keys() -> list[checks.CheckMessage]:
    try:
        load_producer_keys()
    except ConfigurationError as problem:
        return [checks.Warning(f"Cannot send email: {problem}", id="outbox_mail.W004")]
    return []


def _check_default_locale() -> Iterator[checks.CheckMessage]:
    language = settings.LANGUAGE_CODE
    # New projects set "en-us", which is formatted like the outbox's default.
    if language.lower() in {"en", "en-us"} or os.environ.get("OUTBOX_MAIL_DEFAULT_LOCALE"):
        return
    if _has_outbox_templates() and not _all_templates_declare_a_language():
        yield checks.Warning(
            f"LANGUAGE_CODE is {language!r}, but outbox-mail templates without a language in {FILE_NAME} default to "
            "American English, in which 1 July 2027 is 7/1/27.",
            f"Set the environment variable OUTBOX_MAIL_DEFAULT_LOCALE={language} for this project and its workers. "
            "To keep American English, set it to 'en'.",
            id="outbox_mail.W007",
        )


def _all_templates_declare_a_language() -> bool:
    """Return False also if the templates are not in one folder, because a check must not need the database."""
    root = Path(clean_environment_value(os.environ.get("OUTBOX_MAIL_TEMPLATES", "")) or "templates")
    try:
        subjects = list(root.rglob(SUBJECT))
        declared = {path.parent for path in root.rglob(FILE_NAME) if parse_manifest(path.read_text("utf-8")).language}
    except (OSError, ValueError):
        return False
    return bool(subjects) and all(declared.intersection(subject.parents) for subject in subjects)


def _has_outbox_templates() -> bool:
    configured = clean_environment_value(os.environ.get("OUTBOX_MAIL_TEMPLATES", ""))
    if configured:
        return configured != EMPTY_SOURCE
    try:
        folders = [path.name for path in Path("templates").iterdir() if path.is_dir()]
        return bool(exclude_django_templates(folders))
    except OSError:
        return False
