"""Django system checks for the outbox settings."""

import inspect
from annotationlib import Format
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from typing import Any
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.core import checks, mail
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.urls import Resolver404, resolve

from outbox_mail.config.django_settings import list_django_settings, read_django_variables, read_variable
from outbox_mail.django.accounts import ACCOUNT_ADDRESSES, CURRENT_ACCOUNT, is_set, load_function
from outbox_mail.django.anymail import validate_send_defaults
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.mailers import find_attachment_stores, find_outbox_mailers
from outbox_mail.django.options import merge_options, validate_default_options
from outbox_mail.django.tenants import find_schema, get_current_account, is_public_schema
from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.subscriptions.choices import read_page_url
lazy from outbox_mail.settings import check_environment_variable_names


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Check the outbox's Django settings and return an error for each one that would stop or misdirect email."""
    return [
        *check_setting_names(),
        *_check_mailers(),
        *_check_account_functions(),
        *_check_send_defaults(),
        *_check_routers(),
        *_check_attachment_stores(),
        *_check_encryption_keys(),
        *_check_unsubscribe_url(),
    ]


def check_database(alias: str, setting: str = "OUTBOX_MAIL_DATABASE") -> list[checks.CheckMessage]:
    """Return an error if ``alias`` is not a PostgreSQL database. ``setting`` names the setting that chose it."""
    if alias not in connections:
        problem = f"{setting}: DATABASES has no database with the alias {alias!r}."
        return [checks.Error(problem, f"Available aliases: {', '.join(connections)}.", id="outbox_mail.E001")]
    connection = connections[alias]
    if connection.vendor == "postgresql":
        return []
    return [
        checks.Error(
            f"Cannot send email: the outbox requires PostgreSQL, but {alias!r} is {connection.display_name}.",
            f"Use PostgreSQL for this database, or set {setting} to a PostgreSQL alias. "
            "To develop without PostgreSQL, use Django's console backend.",
            id="outbox_mail.E002",
        )
    ]


def check_setting_names() -> list[checks.CheckMessage]:
    """Return an error if a setting is misspelt, or has a type that no setting accepts."""
    try:
        # A project that only enqueues lacks the library that defines the settings. Its services check the names.
        if list_django_settings() and find_spec("pydantic_settings"):
            check_environment_variable_names()
        read_django_variables()
    except ConfigurationError as problem:
        return [checks.Error(str(problem), id="outbox_mail.E008")]
    return []


def _check_mailers() -> Iterator[checks.CheckMessage]:
    mailers = find_outbox_mailers()
    # Tests use a different email backend and may use a different database.
    if mailers:
        yield from check_database(get_outbox_alias())
    try:
        merge_options(validate_default_options(getattr(settings, "OUTBOX_MAIL_OPTIONS", {})))
    except InvalidRequestError as problem:
        yield checks.Error(f"Cannot send email with OUTBOX_MAIL_OPTIONS: {problem}", id="outbox_mail.E005")
    for alias, options in mailers.items():
        if not options:
            continue
        if options.get("using"):
            yield from check_database(options["using"], f"MAILERS[{alias!r}]['OPTIONS']['using']")
        try:
            mail.mailers[alias].resolve_options()
        except (mail.InvalidMailer, InvalidRequestError) as problem:
            yield checks.Error(f"Cannot send email with the mailer {alias!r}: {problem}", id="outbox_mail.E005")


def _check_account_functions() -> Iterator[checks.CheckMessage]:
    for setting, arguments in ((CURRENT_ACCOUNT, ()), (ACCOUNT_ADDRESSES, ("account",))):
        if is_set(setting) and (problem := _describe_function_problem(setting, arguments)):
            yield checks.Error(f"Cannot send email: {problem}.", id="outbox_mail.E009")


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
        yield checks.Error(
            f"Cannot send email with Anymail's SEND_DEFAULTS: {problem}",
            "Move defaults that are meant for an Anymail backend to its own setting, such as MAILGUN_SEND_DEFAULTS.",
            id="outbox_mail.E005",
        )


def _check_routers() -> Iterator[checks.CheckMessage]:
    # django-tenants also runs the checks in each tenant's schema, where its router rightly skips the outbox.
    if (schema := find_schema()) is not None and not is_public_schema(schema):
        return
    alias = get_outbox_alias()
    # Django would record the migrations as applied without running them.
    if find_outbox_mailers() and not check_database(alias) and not router.allow_migrate(alias, "outbox_mail"):
        yield checks.Error(
            f"DATABASE_ROUTERS: a router prevents 'migrate' from creating or upgrading the outbox tables in {alias!r}.",
            _build_router_hint(),
            id="outbox_mail.E006",
        )


def _build_router_hint() -> str:
    migrate = "Run 'manage.py outbox_mail migrate' to apply any migrations that were skipped."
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
            yield checks.Error(f"{setting}: {problem}.", hint, id="outbox_mail.E003")


def _check_encryption_keys() -> list[checks.CheckMessage]:
    try:
        load_producer_keys()
    except ConfigurationError as problem:
        return [checks.Error(f"Cannot send email: {problem}", id="outbox_mail.E004")]
    return []


def _check_unsubscribe_url() -> list[checks.CheckMessage]:
    # With django-tenants, the link's host decides which of the two is used.
    urlconfs = [each for name in ("ROOT_URLCONF", "PUBLIC_SCHEMA_URLCONF") if (each := getattr(settings, name, None))]
    try:
        if not urlconfs or not read_variable("OUTBOX_MAIL_UNSUBSCRIBE_URL"):
            return []
        path = unquote(urlsplit(read_page_url()).path).removeprefix((settings.FORCE_SCRIPT_NAME or "").rstrip("/"))
    except ConfigurationError as problem:
        return [checks.Error(str(problem), id="outbox_mail.E008")]
    for urlconf in urlconfs:
        with suppress(Resolver404):
            if resolve(path + "0" * 32, urlconf).app_names[-1:] == ["outbox_mail"]:
                return []
    return [
        checks.Error(
            f"OUTBOX_MAIL_UNSUBSCRIBE_URL: the URLconf does not serve the unsubscribe page at {path}.",
            f'Add path("{path.lstrip("/")}", include("outbox_mail.django.urls")) to urlpatterns. If another '
            "service serves the page, or a proxy changes its path, add this id to SILENCED_SYSTEM_CHECKS.",
            id="outbox_mail.E010",
        )
    ]
