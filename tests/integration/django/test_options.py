"""The options of Django email apply where they are declared, and leave operators' rules in force."""

import asyncio
import inspect
import logging
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
from asgiref.sync import iscoroutinefunction
from django.core.mail import send_mail, send_mass_mail
from django.db import Error as DjangoError
from django.db import connections, transaction
from django.test import override_settings
from django.views import View

from outbox_mail import Account, enqueue, enqueue_message, get_email_statuses
from outbox_mail.django import EmailBackend, email_options
from outbox_mail.errors import IdempotencyKeyError, InvalidRequestError
from outbox_mail.mail.templates.names import PRERENDERED, PRERENDERED_READABLE
from outbox_mail.operations.holds.pause_resume import pause
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import load_settings
from tests.support.django_messages import build_message
from tests.support.handles import django_connection
from tests.support.smtp_backends import Backends, parse_email

pytestmark = pytest.mark.quick

Connection = psycopg.Connection[Any]


@pytest.fixture
def ids(database_url: str, connection: Connection) -> Iterator[list[UUID]]:
    """The ids of a secret email and a readable one."""
    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        for sensitive in (True, False):
            EmailBackend(sensitive=sensitive).send_messages([build_message()])
        yield [id_ for (id_,) in connection.execute("SELECT id FROM email_messages ORDER BY id")]
        del connections["default"]


@pytest.mark.parametrize(
    ("rule", "template", "providers"),
    [
        ("pause", PRERENDERED, [None, None]),
        ("pause", PRERENDERED_READABLE, ["main", None]),
        ("route", PRERENDERED, ["own", "own"]),
        ("route", PRERENDERED_READABLE, ["main", "own"]),
    ],
)
def test_a_rule_for_django_email_covers_readable_email(
    ids: list[UUID],
    connection: Connection,
    database_url: str,
    tmp_path: Path,
    rule: str,
    template: str,
    providers: list[str | None],
) -> None:
    text = '[providers.main]\nurl = "memory:"\n[providers.own]\nurl = "memory:"\n'
    if rule == "pause":
        pause(connection, "template", template, by="ayse", reason="test")
    else:
        text += f'[[routes]]\ntemplates = ["{template}"]\nproviders = ["own"]\n[[routes]]\nproviders = ["main"]\n'
    (file := tmp_path / "providers.toml").write_text(text)
    settings = load_settings(database_url=database_url, providers=str(file), default_sender="a@example.com")
    delivery = build_email_delivery(settings, Signals(), process="test")

    with closing(delivery.database), closing(delivery.dispatch):
        for id_ in ids:
            delivery.deliver(id_)

    assert [name for (name,) in connection.execute("SELECT provider FROM email_messages ORDER BY id")] == providers


def test_pausing_a_tag_holds_only_the_newsletter(backends: Backends, connection: Connection) -> None:
    with email_options(tags=["newsletter"]):
        send_mass_mail([("News", "Text", "shop@example.com", ["reader@example.com"])] * 2, connection=EmailBackend())
    send_mail("Reset", "Link", "shop@example.com", ["ada@example.com"], connection=EmailBackend())
    pause(connection, "tag", "newsletter", by="ayse", reason="test")

    for (id_,) in connection.execute("SELECT id FROM email_messages").fetchall():
        backends.delivery.deliver(id_)

    assert [envelope.rcpt_tos for envelope in backends.received] == [["ada@example.com"]]


@pytest.mark.usefixtures("backends")
def test_the_tags_option_keeps_the_tags_of_the_message(connection: Connection) -> None:
    EmailBackend(tags=["newsletter", "may"]).send_messages([build_message(tags=["tenant", "may"])])

    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["tenant", "may", "newsletter"],)]


@pytest.mark.usefixtures("backends")
def test_nested_blocks_combine_their_tags(connection: Connection) -> None:
    with email_options(tags=["tenant"]), email_options(tags=["newsletter"]):
        EmailBackend().send_messages([build_message()])

    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["tenant", "newsletter"],)]


@pytest.mark.parametrize("tags", ["newsletter", iter(["newsletter"])])
def test_the_tags_option_must_be_a_list(tags: Any) -> None:
    with pytest.raises(InvalidRequestError, match="expected a list"), email_options(tags=tags):
        pass


def test_the_decorator_applies_to_every_kind_of_view() -> None:
    backend = EmailBackend(sensitive=False)

    def view(*_: object) -> object:
        return backend.resolve_options()

    async def async_view(*_: object) -> object:
        await asyncio.sleep(0)
        return view()

    class AsyncView(View):
        get = async_view

    decorate, request = email_options(sensitive=True), type("Request", (), {"method": "GET"})()

    async def call_concurrently() -> list[object]:
        views = [decorate(async_view), decorate(AsyncView.as_view())]
        assert all(map(iscoroutinefunction, views))
        return [*await asyncio.gather(*(each(request) for each in views), async_view())]

    assert decorate(view)() == {"sensitive": True}
    assert asyncio.run(call_concurrently()) == [{"sensitive": True}, {"sensitive": True}, {"sensitive": False}]


@pytest.mark.parametrize("commits", [True, False])
def test_email_follows_a_transaction_on_the_default_database(
    database_url: str, connection: Connection, commits: bool
) -> None:
    with django_connection(database_url) as default, django_connection(database_url) as mail:
        for alias, own in (("default", default), ("mail", mail)):
            own.set_autocommit(True)
            connections[alias] = own
        try:
            with transaction.atomic():
                assert EmailBackend(using="mail").send_messages([build_message()]) == 1
                transaction.set_rollback(not commits)
        finally:
            del connections["default"], connections["mail"]

    assert connection.execute("SELECT count(*) FROM email_messages").fetchone() == (int(commits),)


def test_outage_of_the_outboxs_own_database_raises_before_the_commit(database_url: str, connection: Connection) -> None:
    with django_connection(database_url) as default, django_connection(database_url) as mail:
        for alias, own in (("default", default), ("mail", mail)):
            own.set_autocommit(True)
            connections[alias] = own
        connection.execute("SELECT pg_terminate_backend(%s, 60000)", [mail.connection.info.backend_pid])
        try:
            with transaction.atomic(), pytest.raises(DjangoError):
                EmailBackend(using="mail").send_messages([build_message()])
            mail.close()
            mail.settings_dict = mail.settings_dict | {"NAME": "missing"}
            with transaction.atomic():
                assert EmailBackend(using="mail", fail_silently=True).send_messages([build_message()]) == 0
        finally:
            del connections["default"], connections["mail"]


@pytest.mark.usefixtures("ids")
def test_a_block_sets_the_account(connection: Connection) -> None:
    with email_options(account=42):
        EmailBackend(account="acme").send_messages([build_message()])

    assert connection.execute("SELECT account FROM email_messages WHERE account <> ''").fetchall() == [("42",)]


@pytest.mark.usefixtures("ids")
def test_a_block_gives_an_account_its_own_names(connection: Connection) -> None:
    accounts = [Account("acme"), Account("zenith")]
    for account in accounts:
        with email_options(account=account, entity=("order", 17)):
            send("Receipt")

    statuses = [get_email_statuses(connection, entities=[("order", 17)], account=each) for each in accounts]
    assert [len(each) for each in statuses] == [1, 1]
    assert statuses[0][0].id != statuses[1][0].id


def send(subject: str, *to: str) -> int:
    return send_mail(subject, "Text", "shop@example.com", to or ["ada@example.com"], connection=EmailBackend())


def test_every_option_of_enqueue_is_accepted() -> None:
    content = {"to", "cc", "bcc", "sender", "reply_to", "headers", "subject", "text", "html", "attachments"}
    template = {"template", "parameters", "locale", "schema_version", "manifests"}
    accepted = inspect.signature(email_options).parameters.keys() | {"idempotency_key"}

    assert inspect.signature(enqueue).parameters.keys() - content - template - {"handle"} == accepted
    assert accepted <= inspect.signature(enqueue_message).parameters.keys()


def test_emails_with_an_ordering_key_are_sent_in_order(backends: Backends, connection: Connection) -> None:
    with email_options(ordering_key="appointment-7"):
        send("Invited", "ada@example.com", "nobody@-example.com")
        send_mass_mail(
            [(subject, "Text", "shop@example.com", ["ada@example.com"]) for subject in ("Moved", "Moved again")],
            connection=EmailBackend(),
        )
    message = build_message(subject="Cancelled")
    message.outbox_options = {"ordering_key": "appointment-7", "priority": "high"}
    EmailBackend().send_messages([message])

    for _ in range(4):
        for (id_,) in connection.execute("SELECT id FROM email_messages ORDER BY id DESC").fetchall():
            backends.delivery.deliver(id_)

    subjects = [parse_email(envelope)["Subject"] for envelope in backends.received]
    assert subjects == ["Invited", "Moved", "Moved again", "Cancelled"]


@pytest.mark.usefixtures("backends")
def test_a_block_schedules_email(connection: Connection) -> None:
    send_at = datetime.now(UTC) + timedelta(days=1)
    expires_at = send_at + timedelta(hours=1)

    with email_options(send_at=send_at, expires_at=expires_at):
        EmailBackend().send_messages([build_message(), build_message(send_at=send_at - timedelta(hours=1))])

    assert connection.execute("SELECT due_at, expires_at FROM email_messages").fetchall() == [(send_at, expires_at)] * 2


@pytest.mark.usefixtures("backends")
def test_a_repeated_idempotency_key_writes_nothing(connection: Connection) -> None:
    def send_once(to: str) -> int:
        message = build_message(to=[to, "nobody@-example.com"])
        message.outbox_options = {"idempotency_key": "order-42"}
        return EmailBackend().send_messages([message])

    assert [send_once("ada@example.com") for _ in range(2)] == [1, 1]
    with pytest.raises(IdempotencyKeyError):
        send_once("grace@example.com")

    keys = connection.execute("SELECT idempotency_key FROM email_messages ORDER BY id").fetchall()
    assert keys == [("order-42",), (None,)]


def test_a_block_refuses_an_idempotency_key() -> None:
    with pytest.raises(InvalidRequestError) as raised, email_options(idempotency_key="order-42"):  # type: ignore[call-arg]
        pass

    assert raised.value.field == "idempotency_key"
    assert "outbox_options" in raised.value.advice


def test_a_block_does_not_suggest_an_idempotency_key() -> None:
    with pytest.raises(InvalidRequestError) as raised, email_options(key="order-42"):  # type: ignore[call-arg]
        pass

    assert "idempotency_key" not in raised.value.advice


@pytest.mark.usefixtures("backends")
def test_a_key_cannot_be_a_default_for_all_email(connection: Connection) -> None:
    with override_settings(OUTBOX_MAIL_OPTIONS={"idempotency_key": "shop"}), pytest.raises(InvalidRequestError):
        send("Order 42")
    with pytest.raises(InvalidRequestError, match=r"idempotency_key.*Pass it in a message's outbox_options"):
        EmailBackend(idempotency_key="shop").send_messages([build_message()])

    assert connection.execute("SELECT idempotency_key FROM email_messages").fetchall() == []


@pytest.mark.usefixtures("backends")
def test_an_error_report_ignores_the_keys_times_and_account_of_a_block(connection: Connection) -> None:
    class Handler(logging.Handler):
        def emit(self, _record: logging.LogRecord) -> None:
            send("Error", "ops@example.com")

    later = datetime.now(UTC) + timedelta(days=1)
    with transaction.atomic(), email_options(ordering_key="7", send_at=later, account="acme"):
        send("Reminder")
        Handler().handle(logging.makeLogRecord({}))
        transaction.set_rollback(True)

    rows = connection.execute('SELECT "to", ordering_key, send_at, account FROM email_messages').fetchall()
    assert rows == [(["ops@example.com"], None, None, None)]
