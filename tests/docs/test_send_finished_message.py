"""The smtplib and Flask-Mail examples in "Send email without a template"."""

import re
from collections.abc import Iterator
from email import charset, message_from_bytes
from typing import Any

import psycopg
import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from outbox_mail import enqueue_message
from outbox_mail.testing.deliver_inline import InlineDelivery
from tests.support.guides import read_section
from tests.support.handles import driver_url

[SMTPLIB_EXAMPLE], [FLASK_MAIL_EXAMPLE] = (
    re.findall(r"```python\n(.*?)```", read_section("send-without-a-template", heading), re.DOTALL)
    for heading in ("Send a finished message", "Use Flask-Mail")
)


@pytest.fixture
def app(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Flask]:
    """An application that has followed the Flask-Mail recipe."""
    # Importing Flask-Mail changes how the whole process encodes UTF-8 text, so confine that to the test.
    monkeypatch.setitem(charset.CHARSETS, "utf-8", (charset.SHORTEST, None, "utf-8"))
    # This undoes the recipe afterwards, and prevents an SMTP connection if the recipe has no effect.
    monkeypatch.setattr("flask_mail.Connection.configure_host", None)
    app = Flask(__name__)
    app.config["MAIL_DEFAULT_SENDER"] = ("Mağaza", "shop@example.com")
    app.config["SQLALCHEMY_DATABASE_URI"] = driver_url(database_url, "psycopg")
    # A view that uses its session leaves no connection in this pool.
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 1}
    db = SQLAlchemy(app)
    namespace = {"app": app, "db": db}
    exec(FLASK_MAIL_EXAMPLE, namespace)
    yield app
    namespace["mail_engine"].dispose()
    with app.app_context():
        db.engine.dispose()


def test_smtplib_example(connection: psycopg.Connection[Any], outbox_delivers: InlineDelivery) -> None:
    exec(SMTPLIB_EXAMPLE, {"session": connection, "pdf": b"%PDF-1"})

    [received] = outbox_delivers()

    mail = received.message
    assert list(received.envelope_recipients) == ["ayse@example.com", "archive@example.com"]
    assert [file.get_content() for file in mail.iter_attachments()] == [b"%PDF-1"]


@pytest.mark.parametrize(
    ("config", "delivered"),
    [
        ({}, 1),
        ({"MAIL_SUPPRESS_SEND": True}, 0),
        ({"TESTING": True}, 0),
        ({"TESTING": True, "MAIL_SUPPRESS_SEND": False}, 1),
    ],
)
def test_flask_mail_records_and_suppresses(
    app: Flask, outbox_delivers: InlineDelivery, config: dict[str, bool], delivered: int
) -> None:
    from flask_mail import Mail

    app.config.update(config)
    mail = Mail(app)
    with app.app_context(), mail.record_messages() as recorded:
        mail.send_message("Welcome", ["ayse@example.com"], "Hello")

    assert [message.subject for message in recorded] == ["Welcome"]
    assert len(outbox_delivers()) == delivered


def test_flask_mail_commits_only_the_email(
    app: Flask, connection: psycopg.Connection[Any], outbox_delivers: InlineDelivery
) -> None:
    from flask_mail import Mail

    session = app.extensions["sqlalchemy"].session
    with app.app_context():
        session.connection().exec_driver_sql("CREATE TABLE orders ()")
        Mail(app).send_message("Welcome", ["ayse@example.com"], "Hello")
        session.rollback()

    assert len(outbox_delivers()) == 1
    assert connection.execute("SELECT to_regclass('orders')").fetchall() == [(None,)]


def test_flask_mail_with_names_that_fill_several_lines(app: Flask, outbox_delivers: InlineDelivery) -> None:
    from flask_mail import Mail

    name = "Иванова Екатерина Александровна"
    with app.app_context():
        Mail(app).send_message("Welcome", [(name, "katya@example.com")], "Hello", sender=(name, "shop@example.com"))

    [received] = outbox_delivers()

    assert (received.envelope_sender, *received.envelope_recipients) == ("shop@example.com", "katya@example.com")


def test_flask_mail_sends_in_bulk(app: Flask, outbox_delivers: InlineDelivery) -> None:
    from flask_mail import Mail, Message

    app.config["MAIL_MAX_EMAILS"] = 2
    with app.app_context(), Mail(app).connect() as smtp:
        for subject in "ABC":
            smtp.send(Message(subject, ["ayse@example.com"], "Hello"), envelope_from="bounces@example.com")

    delivered = outbox_delivers()

    assert [received.header("Subject") for received in delivered] == ["A", "B", "C"]
    assert {received.envelope_sender for received in delivered} == {"bounces@example.com"}


def test_flask_mail_message_with_every_feature(
    app: Flask, connection: psycopg.Connection[Any], outbox_delivers: InlineDelivery
) -> None:
    from flask_mail import Mail, Message

    extension = Mail(app)
    with app.app_context():
        message = Message("Günaydın " * 20 + "!", [("Yılmaz, Ayşe", "ayse@örnek.example")], "ş", "<p>ş</p>")
        message.cc, message.bcc = ["Bob <bob@example.com>"], [("Arşiv", "archive@example.com")]
        message.attach("özet.pdf", "application/pdf", b"%PDF-1")
        extension.send(message)
        for mime in (message_from_bytes(message.as_bytes()), message._message()):
            enqueue_message(connection, mime, to_addrs=message.send_to)

    delivered = outbox_delivers()

    assert len(delivered) == 3
    for received in delivered:
        mail = received.message
        assert sorted(received.envelope_recipients) == [
            "archive@example.com",
            "ayse@xn--rnek-4qa.example",
            "bob@example.com",
        ]
        assert received.envelope_sender == "shop@example.com"
        assert mail["From"] == "Mağaza <shop@example.com>"
        assert mail["To"] == '"Yılmaz, Ayşe" <ayse@xn--rnek-4qa.example>'
        assert mail["Subject"] == message.subject
        assert mail["Message-ID"] == message.msgId
        assert mail.get_body().get_content() == "<p>ş</p>"
        assert [file.get_filename() for file in mail.iter_attachments()] == ["özet.pdf"]
        assert [file.get_content() for file in mail.iter_attachments()] == [b"%PDF-1"]
        assert b"archive" not in received.data
