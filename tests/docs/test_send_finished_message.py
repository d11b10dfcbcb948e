"""The smtplib and Flask-Mail examples in "Send email without a template"."""

from __future__ import annotations

import re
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

SECTION = read_section("send-without-a-template", "Send a finished message")
SMTPLIB_EXAMPLE, FLASK_MAIL_EXAMPLE = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Flask:
    # Importing Flask-Mail changes how the whole process encodes UTF-8 text, so confine that to the test.
    monkeypatch.setitem(charset.CHARSETS, "utf-8", (charset.SHORTEST, None, "utf-8"))
    from flask_mail import Mail

    app = Flask(__name__)
    app.config["MAIL_DEFAULT_SENDER"] = ("Mağaza", "shop@example.com")
    Mail(app)
    return app


def test_smtplib_example(connection: psycopg.Connection[Any], outbox_delivers: InlineDelivery) -> None:
    exec(SMTPLIB_EXAMPLE, {"session": connection, "pdf": b"%PDF-1"})

    [received] = outbox_delivers()

    mail = received.message
    assert list(received.envelope_recipients) == ["ayse@example.com", "archive@example.com"]
    assert [file.get_content() for file in mail.iter_attachments()] == [b"%PDF-1"]


def test_flask_mail_example(app: Flask, database_url: str, outbox_delivers: InlineDelivery) -> None:
    app.config["SQLALCHEMY_DATABASE_URI"] = driver_url(database_url, "psycopg")
    db = SQLAlchemy(app)
    with app.app_context():
        exec(FLASK_MAIL_EXAMPLE, {"db": db})
        db.engine.dispose()

    [received] = outbox_delivers()

    assert list(received.envelope_recipients) == ["ayse@example.com", "archive@example.com"]
    assert received.header("From") == "Mağaza <shop@example.com>"
    assert b"archive" not in received.data


def test_flask_mail_message_with_every_feature(
    app: Flask, connection: psycopg.Connection[Any], outbox_delivers: InlineDelivery
) -> None:
    from flask_mail import Message

    with app.app_context():
        message = Message("Günaydın " * 20 + "!", [("Yılmaz, Ayşe", "ayse@örnek.example")], "ş", "<p>ş</p>")
        message.cc, message.bcc = ["Bob <bob@example.com>"], [("Arşiv", "archive@example.com")]
        message.attach("özet.pdf", "application/pdf", b"%PDF-1")
        for mime in (message_from_bytes(message.as_bytes()), message._message()):
            enqueue_message(connection, mime, to_addrs=message.send_to)

    delivered = outbox_delivers()

    assert len(delivered) == 2
    for received in delivered:
        mail = received.message
        assert list(received.envelope_recipients) == [
            "ayse@xn--rnek-4qa.example",
            "bob@example.com",
            "archive@example.com",
        ]
        assert mail["To"] == '"Yılmaz, Ayşe" <ayse@xn--rnek-4qa.example>'
        assert mail["Subject"] == message.subject
        assert mail["Message-ID"] == message.msgId
        assert mail.get_body().get_content() == "<p>ş</p>"
        assert [file.get_filename() for file in mail.iter_attachments()] == ["özet.pdf"]
        assert b"archive" not in received.data
