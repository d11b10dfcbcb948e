"""Django's email gets the current account, and that account's addresses."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import psycopg
import pytest
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from outbox_mail import NO_ACCOUNT, Account, Recipient, set_current_account_function
from outbox_mail.django import EmailBackend, email_options
from outbox_mail.django.accounts import apply_account_addresses
from outbox_mail.django.checks import check_settings

pytestmark = pytest.mark.usefixtures("backends")

Connection = psycopg.Connection[Any]
OAK = Account("oak")


@contextmanager
def use_function(function: Any) -> Iterator[None]:
    set_current_account_function(function)
    try:
        yield
    finally:
        set_current_account_function(None)


def build_email(**arguments: Any) -> mail.EmailMessage:
    return mail.EmailMessage("Rent", "Due today", to=["ayse@example.com"], **arguments)


def read_accounts(connection: Connection) -> list[str | None]:
    return [account for (account,) in connection.execute("SELECT account FROM email_messages ORDER BY id")]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("own", "block", "mailer", "current", "expected"),
    [
        (Account("own"), Account("block"), Account("mailer"), OAK, "own"),
        (None, Account("block"), Account("mailer"), OAK, "block"),
        (None, None, Account("mailer"), OAK, "mailer"),
        (None, None, None, OAK, "oak"),
        (None, None, None, None, "default"),
        (NO_ACCOUNT, Account("block"), None, OAK, None),
        (None, NO_ACCOUNT, Account("mailer"), OAK, None),
        (None, None, NO_ACCOUNT, OAK, None),
    ],
)
def test_precedence(connection: Connection, own: Any, block: Any, mailer: Any, current: Any, expected: Any) -> None:
    message = build_email(from_email="shop@example.com")
    message.outbox_options = {"account": own}

    with (
        override_settings(OUTBOX_MAIL_OPTIONS={"account": Account("default")}),
        use_function(lambda: current),
        email_options(account=block),
    ):
        EmailBackend(account=mailer).send_messages([deepcopy(message)])

    assert read_accounts(connection) == [expected]


def test_function_is_called_for_each_email_and_its_failure_writes_nothing(connection: Connection) -> None:
    emails = [build_email(from_email="shop@example.com") for _ in range(2)]
    with use_function(iter([OAK, "birch", OAK, ["birch"]]).__next__):
        EmailBackend().send_messages(emails)
        with pytest.raises(TypeError, match="returned list"):
            EmailBackend().send_messages(emails)

    assert read_accounts(connection) == ["oak", "birch"]


@pytest.mark.filterwarnings(
    "ignore:.*connection.*:PendingDeprecationWarning", "ignore:.*connection.*:DeprecationWarning"
)
def test_email_to_staff_never_calls_the_function(connection: Connection) -> None:
    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            EmailBackend().send_messages([build_email(from_email=record.getMessage())])

    staff = ["ops@example.com"]
    with override_settings(ADMINS=staff, MANAGERS=staff, SERVER_EMAIL="app@example.com"), use_function(pytest.fail):
        mail.mail_admins("Signup", "Hello", connection=EmailBackend())
        mail.mail_managers("Signup", "Hello", connection=EmailBackend())
        Handler().handle(logging.makeLogRecord({"msg": "app@example.com"}))

    assert read_accounts(connection) == [None, None, None]


@pytest.mark.parametrize(
    ("arguments", "addresses", "sender", "reply_to"),
    [
        ({}, {"sender": Recipient("Oak", "a@example.com"), "reply_to": "b@example.com"}, "Oak", ["b@example.com"]),
        ({}, {"reply_to": ["b@example.com", "c@example.com"]}, "hub@", ["b@example.com", "c@example.com"]),
        ({}, {"sender": "", "reply_to": None}, "hub@", []),
        ({}, None, "hub@", []),
        (
            {"reply_to": ["own@example.com"]},
            {"sender": "a@example.com", "reply_to": "b@example.com"},
            "a@",
            ["own@example.com"],
        ),
        ({"headers": {"reply-to": "own@example.com"}}, {"reply_to": "b@example.com"}, "hub@", []),
        ({"from_email": "own@example.com"}, {"sender": "a@example.com", "reply_to": "b@example.com"}, "own@", []),
        ({"headers": {"From": "own@example.com"}}, {"sender": "a@example.com"}, "hub@", []),
    ],
)
def test_addresses_replace_only_the_defaults(
    monkeypatch: pytest.MonkeyPatch, arguments: dict[str, Any], addresses: Any, sender: str, reply_to: list[str]
) -> None:
    monkeypatch.setattr(mail, "find_addresses", {"oak": addresses}.__getitem__, raising=False)
    path = "django.core.mail.find_addresses"
    with override_settings(DEFAULT_FROM_EMAIL="hub@example.com", OUTBOX_MAIL_ACCOUNT_ADDRESSES=path):
        original = build_email(**arguments)
        before = deepcopy(vars(original))
        changed = apply_account_addresses(original, OAK)
        assert apply_account_addresses(original, None) is original

    assert sender in changed.from_email
    assert changed.reply_to == reply_to
    assert vars(original) == before


@pytest.mark.parametrize("result", ["a@example.com", {"from": "a@example.com"}])
def test_wrong_addresses_are_refused(monkeypatch: pytest.MonkeyPatch, connection: Connection, result: Any) -> None:
    monkeypatch.setattr(mail, "find_addresses", lambda _: result, raising=False)
    with (
        override_settings(OUTBOX_MAIL_ACCOUNT_ADDRESSES="django.core.mail.find_addresses"),
        pytest.raises(TypeError, match="OUTBOX_MAIL_ACCOUNT_ADDRESSES"),
    ):
        EmailBackend(account=OAK).send_messages([build_email()])

    assert read_accounts(connection) == []


@pytest.mark.parametrize(
    ("setting", "value", "is_valid"),
    [
        ("CURRENT_ACCOUNT", "os.getcwd", True),
        ("CURRENT_ACCOUNT", "os:getcwd", True),
        ("CURRENT_ACCOUNT", None, True),
        ("CURRENT_ACCOUNT", "os.missing", False),
        ("CURRENT_ACCOUNT", "missing:function", False),
        ("CURRENT_ACCOUNT", "os.sep", False),
        ("CURRENT_ACCOUNT", "os.path.basename", False),
        ("CURRENT_ACCOUNT", print, False),
        ("CURRENT_ACCOUNT", "outbox_mail.django.tenants.get_current_account", False),
        ("ACCOUNT_ADDRESSES", "os.path.basename", True),
        ("ACCOUNT_ADDRESSES", "os.getcwd", False),
        ("ACCOUNT_ADDRESSES", "asyncio.sleep", False),
        ("ACCOUNT_ADDRESSES", "function", False),
    ],
)
def test_check_reports_an_unusable_function(setting: str, value: Any, is_valid: bool) -> None:
    with override_settings(**{f"OUTBOX_MAIL_{setting}": value}):
        ids = [each.id for each in check_settings() if setting in each.msg]

    assert ids == ([] if is_valid else ["outbox_mail.E009"])


def test_check_accepts_a_function_whose_annotation_is_not_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    def get_tenant() -> Tenant: ...  # noqa: F821 - as if it were imported under TYPE_CHECKING

    monkeypatch.setattr("os.get_tenant", get_tenant, raising=False)

    with override_settings(OUTBOX_MAIL_CURRENT_ACCOUNT="os.get_tenant"):
        assert [each.id for each in check_settings() if "CURRENT_ACCOUNT" in each.msg] == []


def test_setting_without_the_app_is_refused(connection: Connection) -> None:
    with (
        override_settings(OUTBOX_MAIL_CURRENT_ACCOUNT="os.getcwd"),
        use_function(None),
        pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"),
    ):
        EmailBackend().send_messages([build_email()])

    assert read_accounts(connection) == []
