"""The link in the body of a Django email belongs to that email, and leads to the page."""

from types import ModuleType

import pytest
from django.core.mail import EmailMessage
from django.db import connections
from django.db.utils import ConnectionHandler
from django.test import override_settings
from django.urls import include, path

from outbox_mail import InvalidRequestError, get_unsubscribe_url
from outbox_mail.django import email_options, get_message_unsubscribe_url
from outbox_mail.django.checks import check_settings
from tests.support.handles import django_connection

ADA = "ada@example.com"
OUTBOX = {"BACKEND": "outbox_mail.django.EmailBackend"}


@pytest.fixture
def project(database_url, monkeypatch):
    monkeypatch.setenv("OUTBOX_MAIL_UNSUBSCRIBE_URL", "https://shop.example/unsubscribe/")
    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        yield
        del connections["default"]


def build_newsletter(**options):
    message = EmailMessage("News", "News", "shop@example.com", [f"Ada <{ADA}>"])
    message.outbox_options = {"category": "newsletter", **options}
    return message


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("place", ["message", "block", "mailer", "settings", None])
def test_link_has_the_account_that_the_email_is_sent_with(connection, place):
    def choose(name):
        return {"account": "gym"} if place == name else {}

    mailers = {"default": OUTBOX, "news": OUTBOX | {"OPTIONS": choose("mailer")}}
    message = build_newsletter(**choose("message"))
    with override_settings(MAILERS=mailers, OUTBOX_MAIL_OPTIONS=choose("settings")), email_options(**choose("block")):
        link = get_message_unsubscribe_url(message, using="news")
        message.send(using="news")

    [(account, category)] = connection.execute("SELECT account, category FROM email_messages")
    assert (account, category) == (place and "gym", "newsletter")
    assert link == get_unsubscribe_url(connection, ADA, category, account=account)


@pytest.mark.usefixtures("project")
def test_link_needs_a_category_and_one_recipient():
    with pytest.raises(InvalidRequestError, match="has none"):
        get_message_unsubscribe_url(build_newsletter(category=None))
    message = build_newsletter()
    message.bcc = ["archive@example.com"]
    with override_settings(MAILERS={"default": OUTBOX}):
        for call in (get_message_unsubscribe_url, EmailMessage.send):
            with pytest.raises(InvalidRequestError, match="2 recipients"):
                call(message)


@pytest.mark.usefixtures("project")
def test_only_a_project_without_postgresql_gets_the_sample_link():
    assert get_message_unsubscribe_url(build_newsletter()).startswith("https://shop.example/")
    connections["default"] = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3"}})["default"]
    assert get_message_unsubscribe_url(build_newsletter()) == "https://example.invalid/unsubscribe"


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("url", "script_name", "errors"),
    [
        ("", None, []),
        ("https://shop.example/unsubscribe", None, []),
        ("https://shop.example/shop/unsubscribe/", "/shop", []),
        ("https://shop.example/unsub/", None, ["outbox_mail.E010"]),
        ("https://shop.example/pages/", None, ["outbox_mail.E010"]),
        ("shop.example/unsubscribe/", None, ["outbox_mail.E008"]),
    ],
)
def test_check_follows_the_setting_to_the_page(monkeypatch, url, script_name, errors):
    urls = ModuleType("urls")
    urls.urlpatterns = [path("unsubscribe/", include("outbox_mail.django.urls")), path("pages/<name>", print)]
    monkeypatch.setenv("OUTBOX_MAIL_UNSUBSCRIBE_URL", url)
    with override_settings(ROOT_URLCONF=urls, FORCE_SCRIPT_NAME=script_name):
        assert [each.id for each in check_settings()] == errors
