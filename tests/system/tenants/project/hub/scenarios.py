"""What the tenants and the platform's staff do in their browsers. The test runs each function in a new process."""

from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import Client as Browser
from django.test import override_settings
from django.test.utils import setup_test_environment
from django_tenants.utils import schema_context
from tenants.models import Client, Domain

from outbox_mail import Account
from outbox_mail.django import email_options
from outbox_mail.django.tenants import get_current_account
from outbox_mail.errors import InvalidRequestError

MESSAGES = "/admin/outbox_mail/message/"
TENANTS = {"oak": "Oak Lettings", "birch": "Birch Homes"}


def create_tenants() -> None:
    call_command("check", fail_level="WARNING")
    call_command("makemigrations", "tenants", verbosity=0)
    call_command("migrate_schemas", shared=True, verbosity=0)
    for schema, name in TENANTS.items():
        tenant = Client(schema_name=schema, name=name, reply_to=f"office@{schema}.example")
        tenant.save(verbosity=0)
        Domain.objects.create(domain=f"{schema}.example", tenant=tenant)


def log_in(schema: str) -> Browser:
    browser = Browser(HTTP_HOST=f"{schema}.example")
    with schema_context(schema):
        user, _ = User.objects.get_or_create(username="admin", is_staff=True, is_superuser=True)
        browser.force_login(user)
    return browser


def send_emails() -> None:
    for schema in TENANTS:
        assert log_in(schema).post("/send/").status_code == 200


def list_ids(browser: Browser, **query: str) -> set[str]:
    return {str(message.pk) for message in browser.get(MESSAGES, query).context["cl"].result_list}


def schedule_visits() -> list[Browser]:
    """Give each tenant two emails with the same keys and entities. Return their browsers, and the platform's."""
    # This records each response's template context, but also replaces the email backend.
    backend = settings.EMAIL_BACKEND
    setup_test_environment()
    settings.EMAIL_BACKEND = backend
    browsers = [log_in(schema) for schema in (*TENANTS, "public")]
    for browser in browsers[:2] * 2:
        browser.post("/visits/schedule/")
    return browsers


def manage_visits() -> None:
    oak, birch, platform = schedule_visits()
    oaks, birchs = oak.get("/visits/").json(), birch.get("/visits/").json()
    assert len(oaks) == len(birchs) == 2
    assert not oaks.keys() & birchs.keys()

    for browser, own, others in ((oak, oaks, birchs), (birch, birchs, oaks)):
        assert list_ids(browser) == own.keys()
        assert list_ids(browser, q="plumber@example.com") == own.keys()
        assert list_ids(browser, q="visit:1") == {next(iter(own))}
        assert {browser.get(f"{MESSAGES}{id_}/change/").status_code for id_ in own} == {200}
        assert {browser.get(f"{MESSAGES}{id_}/change/").status_code for id_ in others} == {302}
    assert list_ids(platform) == {*oaks, *birchs}

    oak.post("/visits/cancel/")
    assert list(oak.get("/visits/").json().values()) == ["cancelled", "scheduled"]
    oak.post(MESSAGES, {"action": "cancel", "select_across": "1", "_selected_action": list(birchs)})
    assert list(oak.get("/visits/").json().values()) == ["cancelled", "cancelled"]
    assert list(birch.get("/visits/").json().values()) == ["scheduled", "scheduled"]


def name_account(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """A middleware that takes the place of the current account function."""

    def middleware(request: Any) -> Any:
        with email_options(account=Account(connection.schema_name)):
            return get_response(request)

    return middleware


def open_admin_without_the_function() -> None:
    oak, birch, platform = schedule_visits()
    oaks, birchs = oak.get("/visits/").json(), birch.get("/visits/").json()
    id_ = next(iter(birchs))

    with override_settings(OUTBOX_MAIL_CURRENT_ACCOUNT=None):
        for page in ("", "?account=birch", f"{id_}/change/", f"{id_}/history/", f"{id_}/delete/"):
            assert oak.get(MESSAGES + page).status_code == 403, page
        assert oak.post(MESSAGES, {"action": "cancel", "_selected_action": [id_]}).status_code == 403
        assert MESSAGES not in oak.get("/admin/").content.decode()
        assert list_ids(platform) == {*oaks, *birchs}

        with override_settings(MIDDLEWARE=[*settings.MIDDLEWARE, "hub.scenarios.name_account"]):
            assert list_ids(log_in("oak")) == oaks.keys()
            assert list_ids(log_in("public")) == {*oaks, *birchs}
    assert birch.get("/visits/").json() == birchs


def ask_where_the_tenant_is_unknown() -> None:
    async def ask() -> Account | None:
        with pytest.raises(InvalidRequestError, match="sync_to_async"):
            get_current_account()
        return await sync_to_async(get_current_account)()

    with schema_context("oak"):
        assert async_to_sync(ask)() == Account("oak")
    with schema_context("_demo"), pytest.raises(InvalidRequestError, match="_demo"):
        get_current_account()
    assert get_current_account() is None


def follow_oaks_unsubscribe_link() -> None:
    """The page has one address for all tenants, so it must work on any host."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT token FROM outbox_mail.email_subscriptions WHERE account = 'oak'")
        path = f"/unsubscribe/{cursor.fetchone()[0].hex}"
    for host, form in [("public", {}), ("oak", {"undo": "1"}), ("birch", {})]:
        assert Browser(HTTP_HOST=f"{host}.example").post(path, form).status_code == 200
