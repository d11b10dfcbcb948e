"""Django system checks for the outbox settings."""

import inspect
import os
from annotationlib import Format
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.core import checks, mail
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
lazy from babel import dates, numbers

from outbox_mail.config.django_project import UNREAD_SETTINGS_ADVICE, UNREAD_SETTINGS_CHECK_ID, describe_unread_settings
from outbox_mail.config.environment import clean_environment_value
from outbox_mail.django.accounts import ACCOUNT_ADDRESSES, CURRENT_ACCOUNT, is_set, load_function
from outbox_mail.django.anymail import validate_send_defaults
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.mailers import find_attachment_stores, find_outbox_mailers
from outbox_mail.django.options import merge_options, reject_keys_and_times
from outbox_mail.django.tenants import find_schema, get_current_account
from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.templates.manifest import FILE_NAME, parse_manifest
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.storage.django_folders import exclude_django_templates
from outbox_mail.mail.templates.storage.layout import SUBJECT
from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
lazy from outbox_mail.mail.templates.known_locales import is_known_locale
lazy from outbox_mail.mail.templates.translation.locale_filters import resolve_locale

_FALLBACK_LOCALE: Final = "en"
"""The locale of a template without a language. The module that formats it needs Babel, which a project may lack."""


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Check the outbox's Django settings and return a warning for each problem. Warnings never prevent startup."""
    return [
        *_check_unread_settings(),
        *_check_mailers(),
        *_check_account_functions(),
        *_check_send_defaults(),
        *_check_routers(),
        *_check_attachment_stores(),
        *_check_encryption_keys(),
        *_check_template_formats(),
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


def _check_unread_settings() -> Iterator[checks.CheckMessage]:
    if problem := describe_unread_settings():
        yield checks.Warning(
            f"{problem}.",
            f"{UNREAD_SETTINGS_ADVICE}. If the project uses these settings itself, add {UNREAD_SETTINGS_CHECK_ID!r} to "
            "SILENCED_SYSTEM_CHECKS.",
            id=UNREAD_SETTINGS_CHECK_ID,
        )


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


def _check_account_functions() -> Iterator[checks.CheckMessage]:
    for setting, arguments in ((CURRENT_ACCOUNT, ()), (ACCOUNT_ADDRESSES, ("account",))):
        if is_set(setting) and (problem := _describe_function_problem(setting, arguments)):
            yield checks.Warning(f"Cannot send email: {problem}.", id="outbox_mail.W009")


def _describe_function_problem(setting: str, arguments: tuple[str, ...]) -> str | None:
    """Return what is wrong with the function that a setting names. It is not called, because there is no tenant."""
    try:
        function = load_function(setting)
    except ImproperlyConfigured as problem:
        return str(problem)
    if setting == CURRENT_ACCOUNT and function is get_current_account and find_schema() is None:
        return f"{setting} names the function for django-tenants, but the database does not use its ENGINE"
    try:
        # Some built-in functions, such as ContextVar.get, have no signature.
        with suppress(ValueError):
            inspect.signature(function, annotation_format=Format.FORWARDREF).bind(*arguments)
    except TypeError:
        return f"{setting} must name a function that can be called as function({', '.join(arguments)})"
    return None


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


def _check_template_formats() -> Iterator[checks.CheckMessage]:
    # The variable overrides every template's language, and states which formats the project wants.
    if clean_environment_value(os.environ.get("OUTBOX_MAIL_DEFAULT_LOCALE", "")) or not _has_outbox_templates():
        return
    code = settings.LANGUAGE_CODE
    others = [
        _describe_templates(names, language)
        for language, names in _group_templates_by_language().items()
        if not _have_same_formats(language or _FALLBACK_LOCALE, code)
    ]
    if others:
        yield checks.Warning(
            f"LANGUAGE_CODE is {code!r}, but these outbox-mail templates use other formats for dates and numbers: "
            f"{'; '.join(others)}.",
            "If their formats are intended, add 'outbox_mail.W007' to SILENCED_SYSTEM_CHECKS. Otherwise, set the "
            f"language in each one's {FILE_NAME}. The environment variable OUTBOX_MAIL_DEFAULT_LOCALE={code} would "
            f"give {code!r} formats to every template, whatever its language, when an email has no locale.",
            id="outbox_mail.W007",
        )


def _describe_templates(names: list[str], language: str | None) -> str:
    if not names:
        return f"any without a language in {FILE_NAME} (American English, in which 1 July 2027 is 7/1/27)"
    formats = f"language {language!r}" if language else "no language, so American English"
    return f"{', '.join(names)} ({formats})"


def _group_templates_by_language() -> dict[str | None, list[str]]:
    """Return the names of the templates that declare each language, or none.

    Templates that are not in one folder have no known name or language, because a check must not need the database.
    """
    root = Path(clean_environment_value(os.environ.get("OUTBOX_MAIL_TEMPLATES", "")) or "templates")
    try:
        folders = {path.parent for path in root.rglob(SUBJECT)}
        languages = {path.parent: parse_manifest(path.read_text("utf-8")).language for path in root.rglob(FILE_NAME)}
    except OSError, ValueError:
        return {None: []}
    templates = set()
    for folder in folders:
        # A translation's subject is in a subfolder of its template.
        without_manifest = folder.parent if folder.parent in folders else folder
        templates.add(next((each for each in (folder, *folder.parents) if each in languages), without_manifest))
    groups: dict[str | None, list[str]] = {}
    for template in sorted(templates):
        groups.setdefault(languages.get(template), []).append(template.relative_to(root).as_posix())
    return groups or {None: []}


def _have_same_formats(first: str, second: str) -> bool:
    """Return whether two locales format alike, as ``de`` and ``de-DE`` do. Without Babel, only the tags are known."""
    chains = {build_locale_chain(first), build_locale_chain(second)}
    if len(chains) == 1 or chains == {("en",), ("en-US", "en")}:
        return True
    with suppress(ImportError):
        return _format_samples(first) == _format_samples(second)
    return False


def _format_samples(tag: str) -> list[str]:
    """Return dates, times and amounts in a locale's formats, or the tag itself if the locale is unknown."""
    if not is_known_locale(tag):
        return [tag]
    locale, moment = resolve_locale(tag), datetime(2027, 1, 4, 14, 30, tzinfo=UTC)
    return [
        *(dates.format_datetime(moment, style, locale=locale) for style in ("short", "medium", "long", "full")),
        numbers.format_currency(1234567.5, "USD", locale=locale),
        numbers.format_decimal(1234567.5, locale=locale),
    ]


def _has_outbox_templates() -> bool:
    configured = clean_environment_value(os.environ.get("OUTBOX_MAIL_TEMPLATES", ""))
    if configured:
        return configured != EMPTY_SOURCE
    try:
        folders = [path.name for path in Path("templates").iterdir() if path.is_dir()]
        return bool(exclude_django_templates(folders))
    except OSError:
        return False
