"""The backend honours or refuses each connection argument and each of Anymail's message attributes."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID

import django
import psycopg
import pytest
from django.core.mail import get_connection
from django.db import connections, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.functional import lazystr

from outbox_mail.django import EmailBackend
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.channel import MailChannel
from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.mail.providers.email_parts import split_email
from outbox_mail.mail.templates import Templates
from outbox_mail.testing.enqueued_messages import list_enqueued_messages
from tests.handles import django_connection
from tests.integration.django.sample_messages import build_inline_image, build_message

Connection = psycopg.Connection[Any]

BACKEND = "outbox_mail.django.EmailBackend"
AUDIENCE = [f"u{number}@example.com" for number in range(500)]
UNSET = type("UNSET", (), {})
UNSUPPORTED = {
    "template_id": 7,
    "merge_global_data": {"a": 1},
    "merge_data": {},
    "merge_metadata": {},
    "merge_headers": {},
    "metadata": {"order": 42},
    "esp_extra": {"MessageStream": "broadcast"},
    "track_opens": True,
    "track_clicks": True,
}


@pytest.fixture(autouse=True)
def django_database(database_url: str, connection: Connection) -> Iterator[None]:
    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        yield
        del connections["default"]


def send(**attributes: Any) -> int:
    return EmailBackend().send_messages([build_message(**attributes)])


def compose(connection: Connection, templates: Path) -> ComposedEmail:
    channel = MailChannel(Templates([templates]), AttachmentStores([]), "shop@example.com", "example.com", 10)
    message = list_enqueued_messages(connection)[-1]
    return channel.prepare(replace(message, id=UUID(str(message.id))))


@pytest.mark.parametrize(
    "name", ["host", "port", "username", "password", "use_tls", "use_ssl", "ssl_keyfile", "ssl_certfile", "api_key"]
)
def test_connection_argument_is_refused(connection: Connection, name: str) -> None:
    backend = get_connection(BACKEND, **{name: "tenant-secret"})

    with pytest.raises(InvalidRequestError, match="named provider") as raised:
        backend.send_messages([build_message()])
    with pytest.raises(InvalidRequestError):
        backend.open()

    assert raised.value.field == name
    assert "tenant-secret" not in str(raised.value)
    assert list_enqueued_messages(connection) == []


def test_silent_refusal_is_logged_and_sends_nothing(connection: Connection, caplog: pytest.LogCaptureFixture) -> None:
    with get_connection(BACKEND, host="smtp.tenant.example", fail_silently=True) as backend:
        assert backend.send_messages([build_message()]) == 0

    assert caplog.messages == ["email_not_enqueued emails=1 error=InvalidRequestError field=host"]
    assert list_enqueued_messages(connection) == []


def test_connection_arguments_that_ask_for_nothing_are_accepted() -> None:
    backend = get_connection(BACKEND, host="", username=None, password=None, use_ssl=False, timeout=10)

    assert backend.send_messages([build_message()]) == 1


@pytest.mark.parametrize(
    ("name", "value"), [*UNSUPPORTED.items(), ("send_at", "tomorrow"), ("tags", "orders"), ("envelope_sender", "root")]
)
def test_unsupported_attribute_is_refused(connection: Connection, name: str, value: object) -> None:
    with pytest.raises(InvalidRequestError) as on_message:
        send(**{name: value})
    with override_settings(ANYMAIL={"SEND_DEFAULTS": {name: value}}), pytest.raises(InvalidRequestError) as as_default:
        send()

    assert on_message.value.field == name
    assert as_default.value.field == name
    assert list_enqueued_messages(connection) == []


def test_connection_arguments_that_repeat_the_settings_are_accepted() -> None:
    own = {"host": "smtp.example.com", "username": "shop", "password": "secret", "use_tls": True}

    with override_settings(
        EMAIL_HOST="smtp.example.com", EMAIL_HOST_USER="shop", EMAIL_HOST_PASSWORD="secret", EMAIL_USE_TLS=True
    ):
        assert EmailBackend(**own).send_messages([build_message()]) == 1
        with pytest.raises(InvalidRequestError, match=r"^username"):
            EmailBackend(**own | {"username": "tenant"}).send_messages([build_message()])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("metadata", {"order": 42}),
        ("esp_extra", {"MessageStream": "broadcast"}),
        ("track_opens", True),
        ("tags", ["x" * 101]),
        ("send_at", "tomorrow"),
        ("send_at", date.min),
        ("envelope_sender", "root"),
    ],
)
def test_silent_caller_loses_the_attribute_but_not_the_email(
    connection: Connection, tmp_path: Path, name: str, value: object
) -> None:
    message = build_message(track_clicks=False, **{name: value})

    with pytest.warns(UserWarning, match=f"^{name}: "):
        assert EmailBackend(fail_silently=True).send_messages([message]) == 1

    assert compose(connection, tmp_path).tracking is False
    assert getattr(message, name) == value


def test_ignore_unsupported_features_does_not_cover_templates_or_batches() -> None:
    with override_settings(ANYMAIL={"IGNORE_UNSUPPORTED_FEATURES": True}):
        with pytest.warns(UserWarning, match=r"^metadata: "):
            assert send(metadata={"order": 42}) == 1
        for name in ("template_id", "merge_data"):
            with pytest.raises(InvalidRequestError, match=f"^{name}"):
                send(**{name: UNSUPPORTED[name]})


def test_integer_tags_become_strings(connection: Connection) -> None:
    send(tags=["order", 42])

    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["order", "42"],)]


@pytest.mark.skipif(django.VERSION < (5, 1), reason="Django 5.1 added connection pools")
def test_error_report_does_not_need_a_pooled_connection(connection: Connection) -> None:
    own = connections["default"]
    options = own.settings_dict["OPTIONS"] | {"pool": {"min_size": 1, "max_size": 1, "timeout": 5}}
    pooled = type(own)(own.settings_dict | {"OPTIONS": options}, "default")
    connections["default"] = pooled
    handler = logging.Handler()
    record = logging.makeLogRecord({})
    try:
        with transaction.atomic(), patch.object(handler, "emit", lambda _record: send()):
            handler.handle(record)
            transaction.set_rollback(True)
    finally:
        pooled.close()
        pooled.close_pool()

    assert len(list_enqueued_messages(connection)) == 1


def test_unset_attributes_are_accepted() -> None:
    names = [*UNSUPPORTED, "tags", "send_at", "envelope_sender"]

    assert send(**dict.fromkeys(names, UNSET)) == 1
    assert send(metadata={}, esp_extra={}, merge_global_data={}, tags=[]) == 1
    with override_settings(ANYMAIL_SEND_DEFAULTS=UNSUPPORTED):
        assert send(**dict.fromkeys(names)) == 1


@pytest.mark.parametrize(
    ("value", "hour"),
    [
        (datetime(2100, 1, 1, 9, tzinfo=UTC), 9),
        (datetime(2100, 1, 1, 9), 14),  # noqa: DTZ001
        (date(2100, 1, 1), 5),
        (datetime(2100, 1, 1, 9, tzinfo=UTC).timestamp(), 9),
    ],
)
def test_send_at_delays_the_email(connection: Connection, value: object, hour: int) -> None:
    with timezone.override(timezone.get_fixed_timezone(-300)):
        send(send_at=value)

    [(due_at,)] = connection.execute("SELECT due_at FROM email_messages")
    assert due_at == datetime(2100, 1, 1, hour, tzinfo=UTC)


@pytest.mark.parametrize(("to", "bcc"), [(["ada@example.com"], AUDIENCE), ([], [*AUDIENCE, AUDIENCE[0]])])
def test_too_many_recipients_are_refused(
    connection: Connection, caplog: pytest.LogCaptureFixture, to: list[str], bcc: list[str]
) -> None:
    message = build_message(to=to, cc=[], bcc=bcc)

    with pytest.raises(InvalidRequestError, match=r"too many recipients \(501\).*at most 500"):
        EmailBackend().send_messages([message])
    assert EmailBackend(fail_silently=True).send_messages([message, build_message()]) == 1

    assert "email_not_enqueued emails=1" in caplog.text
    assert len(list_enqueued_messages(connection)) == 1


def test_repeated_and_unusable_addresses_do_not_count_as_too_many_recipients() -> None:
    assert send(to=AUDIENCE, cc=AUDIENCE[:1], bcc=["root"]) == 1


def test_envelope_sender_and_tracking_reach_the_provider(connection: Connection, tmp_path: Path) -> None:
    send()
    assert compose(connection, tmp_path).tracking is None

    send(envelope_sender="bounces@example.com", track_clicks=False)

    mail = compose(connection, tmp_path)
    assert mail.envelope_sender == "bounces@example.com"
    assert b"From: shop@example.com" in mail.data
    assert mail.tracking is False
    assert mail.tracking_is_optional


def test_envelope_sender_outside_the_sender_domains_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_SENDER_DOMAINS", "example.com")

    with pytest.raises(InvalidRequestError, match=r"^envelope_sender"):
        send(envelope_sender="bounces@other.example")


def test_send_defaults_are_combined_with_the_message(connection: Connection, tmp_path: Path) -> None:
    defaults = {"tags": ["shop"], "bcc": ["archive@example.com"], "extra_headers": {"X-App": "shop", "X-Kind": "any"}}
    message = build_message(tags=[lazystr("orders")], extra_headers={"X-Kind": "order"})

    with override_settings(ANYMAIL={"SEND_DEFAULTS": defaults}):
        EmailBackend().send_messages([message])

    mail = compose(connection, tmp_path)
    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["shop", "orders"],)]
    assert list(mail.recipients) == ["ada@example.com", "archive@example.com"]
    assert b"X-App: shop" in mail.data
    assert b"X-Kind: order" in mail.data
    assert message.bcc == []


def test_inline_image_stays_inline_for_http_providers(connection: Connection, tmp_path: Path) -> None:
    image = build_inline_image()
    del image["Content-Disposition"]
    image.add_header("Content-Disposition", "inline", filename=None)

    send(attachments=[(image,)], alternatives=[('<img src="cid:logo">', "text/html")])

    [part] = split_email(compose(connection, tmp_path)).files
    assert part.content_id == "logo"
