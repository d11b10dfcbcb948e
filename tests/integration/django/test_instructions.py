"""The backend honours each connection argument and Anymail attribute, warns that it did not, or refuses the email."""

import logging
import warnings
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID

import psycopg
import pytest
from django.core.mail import get_connection, send_mail
from django.db import connections, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.functional import lazystr

from outbox_mail.django import EmailBackend, failure_log
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.channel import MailChannel
from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.mail.providers.email_parts import split_email
from outbox_mail.mail.templates import Templates
from outbox_mail.testing.enqueued_messages import list_enqueued_messages
from tests.support.django_messages import build_inline_image, build_message
from tests.support.handles import django_connection

Connection = psycopg.Connection[Any]

BACKEND = "outbox_mail.django.EmailBackend"
AUDIENCE = [f"u{number}@example.com" for number in range(500)]
UNSET = type("UNSET", (), {})
TWO_PEOPLE = ["ada@example.com", "ayse@example.com"]
REFUSED = [
    ("template_id", 7),
    ("merge_data", {"ada@example.com": {"name": "Ada"}}),
    ("merge_headers", {"ada@example.com": {"List-Unsubscribe": "<https://example.com/ada>"}}),
    ("esp_extra", {"template": "welcome"}),
    ("esp_extra", {"o:testmode": "yes"}),
    ("esp_extra", {"params": {"name": "Ada"}}),
    ("esp_extra", {"message": {"global_merge_vars": [{"name": "company", "content": "Acme"}]}}),
    ("esp_extra", {"mail_settings": {"sandbox_mode": {"enable": True}}}),
]
IGNORED = [
    ("metadata", {"order": 42}),
    ("merge_metadata", {"ada@example.com": {"order": 42}}),
    ("esp_extra", {"MessageStream": "broadcast"}),
    ("esp_extra", {"o:testmode": "no", "content": "text", "metadata": {"template": "welcome"}}),
    # SparkPost's sandbox is a sender domain, which does deliver.
    ("esp_extra", {"options": {"sandbox": True}, "server_token": "live", "SandboxMode": False}),
    ("track_opens", True),
    ("track_clicks", True),
    ("tags", "orders"),
    ("tags", ["x" * 101, "", None]),
    ("send_at", "tomorrow"),
    ("send_at", date.min),
    ("envelope_sender", "root"),
]


@pytest.fixture(autouse=True)
def django_database(database_url: str, connection: Connection) -> Iterator[None]:
    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        yield
        del connections["default"]


@pytest.fixture(autouse=True)
def forget_printed_warnings() -> None:
    failure_log._print_warning_once.cache_clear()


def send(**attributes: Any) -> int:
    return EmailBackend().send_messages([build_message(**attributes)])


def compose(connection: Connection, templates: Path) -> ComposedEmail:
    channel = MailChannel(Templates([templates]), AttachmentStores([]), "shop@example.com", "example.com", 10)
    message = list_enqueued_messages(connection)[-1]
    return channel.prepare(replace(message, id=UUID(str(message.id))))


def list_ignored(recorder: pytest.WarningsRecorder) -> list[str]:
    return [str(each.message).partition(":")[0] for each in recorder if each.category is UserWarning]


def test_connection_argument_is_refused(connection: Connection) -> None:
    backend = get_connection(BACKEND, username="tenant", host="smtp.tenant.example")

    with pytest.raises(InvalidRequestError, match="named provider") as raised:
        backend.send_messages([build_message()])
    with pytest.raises(InvalidRequestError):
        backend.open()

    assert raised.value.field == "host"
    assert "smtp.tenant.example" not in str(raised.value)
    assert list_enqueued_messages(connection) == []


@pytest.mark.parametrize("fail_silently", [False, True])
def test_other_connection_arguments_are_ignored(recwarn: pytest.WarningsRecorder, fail_silently: bool) -> None:
    names = ["port", "username", "password", "use_tls", "use_ssl", "ssl_keyfile", "ssl_certfile", "timeout", "api_key"]

    with get_connection(BACKEND, fail_silently=fail_silently, **dict.fromkeys(names, "s3cret")) as backend:
        assert backend.send_messages([build_message(), build_message()]) == 2

    assert list_ignored(recwarn) == names
    assert not any("s3cret" in str(each.message) for each in recwarn)


def test_login_for_the_usual_server_is_ignored(recwarn: pytest.WarningsRecorder) -> None:
    with override_settings(EMAIL_BACKEND=BACKEND):
        sent = send_mail("S", "t", None, TWO_PEOPLE, auth_user="shop", auth_password="secret", fail_silently=True)

    assert sent == 1
    assert list_ignored(recwarn) == ["username", "password"]


def test_host_of_the_provider_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "smtp://shop:secret@smtp.example.com:587")

    assert EmailBackend(host="SMTP.example.com.").send_messages([build_message()]) == 1


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_loopback_address_is_the_same_host_as_localhost(host: str) -> None:
    with override_settings(EMAIL_HOST="localhost"):
        assert EmailBackend(host=host).send_messages([build_message()]) == 1


def test_silent_refusal_is_logged_and_sends_nothing(connection: Connection, caplog: pytest.LogCaptureFixture) -> None:
    with get_connection(BACKEND, host="smtp.tenant.example", fail_silently=True) as backend:
        assert backend.send_messages([build_message()]) == 0

    assert caplog.messages == ["email_not_enqueued emails=1 error=InvalidRequestError field=host"]
    assert list_enqueued_messages(connection) == []


def test_connection_arguments_that_ask_for_nothing_are_accepted(recwarn: pytest.WarningsRecorder) -> None:
    backend = get_connection(BACKEND, host="", username=None, password=None, use_ssl=False)

    assert backend.send_messages([build_message()]) == 1
    assert list_ignored(recwarn) == []


def test_connection_arguments_that_repeat_the_settings_are_accepted(recwarn: pytest.WarningsRecorder) -> None:
    with override_settings(EMAIL_HOST="smtp.example.com", EMAIL_HOST_USER="shop", EMAIL_USE_TLS=True):
        backend = EmailBackend(host="smtp.example.com", username="shop", use_tls=True)

        assert backend.send_messages([build_message()]) == 1

    assert list_ignored(recwarn) == []


@pytest.mark.parametrize(("name", "value"), REFUSED)
def test_attribute_that_changes_the_email_is_refused(connection: Connection, name: str, value: object) -> None:
    with pytest.raises(InvalidRequestError) as on_message:
        send(**{name: value})
    with override_settings(ANYMAIL={"SEND_DEFAULTS": {name: value}}), pytest.raises(InvalidRequestError) as as_default:
        send()

    assert on_message.value.field == name
    assert as_default.value.field == name
    assert list_enqueued_messages(connection) == []


@pytest.mark.parametrize(("name", "value"), IGNORED)
def test_harmless_attribute_is_ignored(recwarn: pytest.WarningsRecorder, name: str, value: object) -> None:
    warnings.simplefilter("always")

    assert send(**{name: value}) == 1
    assert list_ignored(recwarn) == [name]

    with override_settings(ANYMAIL={"SEND_DEFAULTS": {name: value}}):
        assert send() == 1
    assert list_ignored(recwarn) == [name, name]


def test_ignored_attribute_leaves_the_others_in_force(
    connection: Connection, tmp_path: Path, recwarn: pytest.WarningsRecorder
) -> None:
    send(track_opens=True, track_clicks=False, tags=["orders", "two\nlines"], send_at="tomorrow")

    assert list_ignored(recwarn) == ["track_opens", "tags", "send_at"]
    assert compose(connection, tmp_path).tracking is False
    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["orders"],)]


def test_request_for_tracking_does_not_turn_it_off(connection: Connection, tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="^track_opens: "):
        send(track_opens=True)

    assert compose(connection, tmp_path).tracking is None


@pytest.mark.parametrize("option", [[], ["newsletter"]])
def test_tags_beyond_the_limit_are_ignored(connection: Connection, option: list[str]) -> None:
    tags = [f"tag{number}" for number in range(21 - len(option))]

    with pytest.warns(UserWarning, match="^tags: "):
        EmailBackend(tags=option).send_messages([build_message(tags=tags)])

    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [([*tags[:-1], *option],)]


@pytest.mark.parametrize("name", ["merge_data", "merge_metadata", "merge_headers"])
def test_batch_is_refused_only_if_recipients_would_see_each_other(name: str) -> None:
    assert send(cc=["copy@example.com"], **{name: {}}) == 1
    with pytest.raises(InvalidRequestError, match=f"^{name}: .*each other"):
        send(to=TWO_PEOPLE, **{name: {}})


def test_merge_global_data_of_a_message_is_refused() -> None:
    with pytest.raises(InvalidRequestError, match=r"^merge_global_data"):
        send(merge_global_data={"company": "Acme"})


def test_default_merge_data_that_the_email_does_not_use_is_ignored(recwarn: pytest.WarningsRecorder) -> None:
    with override_settings(ANYMAIL={"SEND_DEFAULTS": {"merge_global_data": {"company": "Acme"}}}):
        assert send(body="Our company thanks you. {{ braces }}") == 1

    assert list_ignored(recwarn) == ["merge_global_data"]


@pytest.mark.parametrize(
    "content",
    [
        {"subject": "From {{ params.company }}"},
        {"body": "From %recipient.company%"},
        {"alternatives": [("<p>From *|COMPANY|*</p>", "text/html")]},
    ],
)
def test_default_merge_data_that_the_email_uses_is_refused(content: dict[str, Any]) -> None:
    with (
        override_settings(ANYMAIL={"SEND_DEFAULTS": {"merge_global_data": {"company": "Acme"}}}),
        pytest.raises(InvalidRequestError, match=r"^merge_global_data"),
    ):
        send(**content)


def test_default_attachment_is_added(connection: Connection, tmp_path: Path) -> None:
    message = build_message(attachments=[("invoice.txt", "Invoice", "text/plain")])

    with override_settings(ANYMAIL={"SEND_DEFAULTS": {"attachments": [("terms.pdf", b"%PDF"), build_inline_image()]}}):
        EmailBackend().send_messages([message])

    files = split_email(compose(connection, tmp_path)).files
    assert len(files) == 3
    assert {"terms.pdf", "invoice.txt"} < {part.filename for part in files}
    assert len(message.attachments) == 1


def test_default_alternative_is_ignored(recwarn: pytest.WarningsRecorder) -> None:
    with override_settings(ANYMAIL={"SEND_DEFAULTS": {"alternatives": [("<p>Hello</p>", "text/html")]}}):
        assert send() == 1

    assert list_ignored(recwarn) == ["alternatives"]


def test_ignore_unsupported_features_covers_merge_data_in_esp_extra() -> None:
    with override_settings(ANYMAIL={"IGNORE_UNSUPPORTED_FEATURES": True}), pytest.warns(UserWarning, match="esp_extra"):
        assert send(esp_extra={"params": {"name": "Ada"}}) == 1


@pytest.mark.parametrize(
    "esp_extra",
    [
        {"o:testmode": "yes"},
        {"SandboxMode": True},
        {"mail_settings": {"sandbox_mode": {"enable": True}}},
        {"headers": {"X-Sib-Sandbox": "drop"}},
        {"server_token": "POSTMARK_API_TEST"},
    ],
    ids=["mailgun", "mailjet", "sendgrid", "brevo", "postmark"],
)
def test_email_in_test_mode_is_never_sent(
    connection: Connection, caplog: pytest.LogCaptureFixture, esp_extra: dict[str, Any]
) -> None:
    backend = EmailBackend(fail_silently=True)

    assert backend.send_messages([build_message(esp_extra=esp_extra)]) == 0
    with override_settings(ANYMAIL={"SEND_DEFAULTS": {"esp_extra": esp_extra}}):
        assert backend.send_messages([build_message()]) == 0
    with override_settings(ANYMAIL={"IGNORE_UNSUPPORTED_FEATURES": True}):
        assert send(esp_extra=esp_extra) == 0

    assert list_enqueued_messages(connection) == []
    assert caplog.messages == ["email_not_enqueued emails=1 error=SandboxModeError field=esp_extra"] * 3


@pytest.mark.parametrize("esp_extra", [{"headers": {"X-Sib-Sandbox": "drop"}}, {"server_token": "POSTMARK_API_TEST"}])
def test_brevo_and_postmark_test_modes_skip_only_their_email(connection: Connection, esp_extra: dict[str, Any]) -> None:
    assert EmailBackend().send_messages([build_message(esp_extra=esp_extra), build_message()]) == 1
    assert len(list_enqueued_messages(connection)) == 1


def test_fail_silently_covers_merge_data_in_esp_extra() -> None:
    message = build_message(esp_extra={"substitution_data": {"name": "Ada"}})

    with pytest.warns(UserWarning, match="esp_extra"):
        assert EmailBackend(fail_silently=True).send_messages([message]) == 1


def test_ignore_unsupported_features_does_not_cover_templates() -> None:
    with override_settings(ANYMAIL={"IGNORE_UNSUPPORTED_FEATURES": True}), pytest.raises(InvalidRequestError):
        send(template_id=7)


def test_warning_that_is_an_error_does_not_stop_the_email(capsys: pytest.CaptureFixture[str]) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        for _ in range(2):
            assert EmailBackend(use_tls=True).send_messages([build_message(metadata={"order": 42})]) == 1

    output = capsys.readouterr().err
    assert output.count("use_tls: ") == 1
    assert output.count("metadata: ") == 1


def test_handler_that_emails_warnings_does_not_loop(connection: Connection) -> None:
    handler = logging.Handler()
    with (
        override_settings(ANYMAIL={"SEND_DEFAULTS": {"track_clicks": True}}),
        patch.object(handler, "emit", lambda _record: send()),
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("always", UserWarning)
        # As logging.captureWarnings() does.
        warnings.showwarning = lambda *_: handler.handle(logging.makeLogRecord({}))
        send()

    assert len(list_enqueued_messages(connection)) == 2


def test_default_template_does_not_stop_an_error_report(
    connection: Connection, capsys: pytest.CaptureFixture[str]
) -> None:
    handler = logging.Handler()
    with (
        override_settings(ANYMAIL={"SEND_DEFAULTS": {"template_id": 7, "merge_data": {}}}),
        patch.object(handler, "emit", lambda _record: send(to=TWO_PEOPLE)),
    ):
        handler.handle(logging.makeLogRecord({}))

    assert len(list_enqueued_messages(connection)) == 1
    assert "template_id: " in capsys.readouterr().err


def test_integer_tags_become_strings(connection: Connection) -> None:
    send(tags=["order", 42])

    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["order", "42"],)]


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


def test_unset_attributes_are_accepted(recwarn: pytest.WarningsRecorder) -> None:
    defaults = dict([*IGNORED, *REFUSED], merge_global_data={"a": 1})

    assert send(**dict.fromkeys(defaults, UNSET)) == 1
    assert send(metadata={}, esp_extra={}, merge_global_data={}, tags=[]) == 1
    with override_settings(ANYMAIL_SEND_DEFAULTS=defaults):
        assert send(**dict.fromkeys(defaults)) == 1
    with override_settings(ANYMAIL=None):
        assert send() == 1

    assert list_ignored(recwarn) == []


@pytest.mark.parametrize(
    ("value", "hour"),
    [
        (datetime(2100, 1, 1, 9, tzinfo=UTC), 9),
        (datetime(2100, 1, 1, 9), 14),  # noqa: DTZ001
        (date(2100, 1, 1), 5),
        ("2100-01-01T09:00:00Z", 9),
        ("2100-01-01 09:00", 14),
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


def test_envelope_sender_outside_the_sender_domains_is_ignored(
    connection: Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_SENDER_DOMAINS", "example.com")

    with pytest.warns(UserWarning, match=r"^envelope_sender"):
        send(envelope_sender="bounces@other.example")

    assert compose(connection, tmp_path).envelope_sender == "shop@example.com"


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
