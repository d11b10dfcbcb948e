"""Operators can list, read and resend a Django email only if it declares that it is not secret."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from email import message_from_bytes
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
from django.core.mail import EmailMultiAlternatives
from django.db import connections
from psycopg.types.json import Jsonb

from outbox_mail.django import EmailBackend
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.templates.names import PRERENDERED, PRERENDERED_READABLE
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.actions import CANCEL, find_eligible_messages
from outbox_mail.operations.messages.queries import fetch_message
from outbox_mail.operations.messages.search import find_rows
from outbox_mail.operations.row_loading import open_dict_cursor
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import Settings
from outbox_mail.testing.enqueued_messages import list_enqueued_messages
from tests.support.commands import InProcessRunner
from tests.support.fixtures.console import Browser
from tests.support.handles import django_connection

Browse = Callable[..., Browser]
Connection = psycopg.Connection[Any]
PDF = bytes(range(256)) * 8000


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """An attachment store. Request it before ``browse``, which reads the settings."""
    (tmp_path / "files").mkdir()
    monkeypatch.setenv("OUTBOX_MAIL_ATTACHMENT_STORES", url := (tmp_path / "files").as_uri())
    return url


@pytest.fixture
def send(database_url: str, connection: Connection) -> Iterator[Callable[..., UUID]]:
    """A function that enqueues an invoice with the given backend options, and returns its id."""

    def send(**options: Any) -> UUID:
        message = EmailMultiAlternatives(
            "Invoice <b>7</b>",
            "Total 4711",
            "shop@example.com",
            ["ayse@example.com"],
            headers={"Message-ID": "<7@a.b>"},
        )
        message.attach_alternative("<p>Toplam ş 4711</p>", "text/html")
        message.attach("invoice.pdf", PDF)
        assert EmailBackend(entity=("invoice", 7), **options).send_messages([message]) == 1
        [(id_,)] = connection.execute("SELECT id FROM email_messages ORDER BY created_at DESC LIMIT 1")
        return id_

    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        yield send
        del connections["default"]


def deliver_pending(connection: Connection, database_url: str, store: str) -> Any:
    settings = Settings(
        database_url=database_url, provider_url="memory://", default_sender="a@example.com", attachment_stores=store
    )
    delivery, provider = build_email_delivery(settings, Signals(), process="test"), MemoryProvider()
    dispatch = replace(delivery.dispatch, providers=dict.fromkeys(delivery.dispatch.providers, provider))
    [(id_,)] = connection.execute("SELECT id FROM email_messages WHERE status = 'PENDING'")
    with closing(delivery.database):
        replace(delivery, dispatch=dispatch).deliver(id_)
    [mail] = provider.sent
    return mail


@pytest.mark.parametrize("uses_store", [False, True])
def test_email_that_is_not_secret_can_be_supported(
    store: str, send: Callable[..., UUID], connection: Connection, database_url: str, browse: Browse, uses_store: bool
) -> None:
    id_, console = send(sensitive=False, attachment_store=store if uses_store else None), browse()
    original, path = deliver_pending(connection, database_url, store), f"/messages/{id_}"
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_ATTACHMENT_STORES=store)

    assert "Invoice &lt;b&gt;7&lt;/b&gt;" in console.get("/messages?q=ayse@example.com").text
    assert "Download invoice.pdf" in console.get(path).text
    assert "Toplam ş 4711" in console.get(f"{path}/body").text
    assert "Total 4711" in run("read", str(id_)).out
    assert console.submit("/", f"{path}/download", file="1").content == PDF
    assert console.submit("/", f"{path}/download", file="2").status_code == 404
    assert console.submit("/", f"{path}/download", file="eml").content == original.data
    assert len(console.submit("/", f"{path}/parameters").text) < 100_000

    for to, recipient in (("", "ayse@example.com"), ("ada@example.com", "ada@example.com")):
        console.submit("/", f"{path}/resend", reason="ticket 7", idempotency_key="a", to=to)
        copy = deliver_pending(connection, database_url, store)
        assert list(copy.recipients) == [recipient]
        assert message_from_bytes(copy.data).get_payload(1).get_payload(decode=True) == PDF
        assert copy.message_id != original.message_id


def test_template_filter_covers_the_same_emails_as_a_pause(
    send: Callable[..., UUID], connection: Connection, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret, readable = send(), send(sensitive=False)

    def find(template: str) -> set[UUID]:
        with open_dict_cursor(connection) as cursor:
            return {row["id"] for row in find_rows(cursor, MessageFilter(kind=template), {}, 10).rows}

    assert find(PRERENDERED) == {secret, readable}
    assert find(PRERENDERED_READABLE) == {readable}
    monkeypatch.setattr("outbox_mail.operations.messages.search._SCAN_LIMIT", 1)  # Use the search index.
    assert find(PRERENDERED) == {secret, readable}
    selected = find_eligible_messages(connection, CANCEL, MessageFilter(kind=PRERENDERED), limit=10)
    assert selected == [secret, readable]
    connection.execute("UPDATE email_messages SET status = 'FAILED', failed_at = now(), error_code = 'smtp_550'")
    groups = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status", "--json").json["failed_groups"]
    assert [group["messages"] for group in groups] == [2]


def test_enqueued_messages_omit_the_reserved_tag(send: Callable[..., UUID], connection: Connection) -> None:
    send(priority="high")

    assert [list(message.tags) for message in list_enqueued_messages(connection)] == [[]]


def test_email_is_secret_by_default(
    store: str, send: Callable[..., UUID], connection: Connection, database_url: str, browse: Browse
) -> None:
    id_, console = send(), browse()
    path = f"/messages/{id_}"

    assert len(str(fetch_message(connection, id_, parameters=True))) < 10_000
    for page in (*map(console.get, ("/messages", path, f"{path}/body")), console.submit("/", f"{path}/parameters")):
        assert not any(secret in page.text for secret in ("Invoice &lt;", "Toplam", "invoice.pdf"))
    deliver_pending(connection, database_url, store)
    assert console.submit("/", f"{path}/resend", reason="ticket 7", idempotency_key="a").status_code == 409


def test_malformed_content_does_not_break_the_page(
    send: Callable[..., UUID], connection: Connection, browse: Browse
) -> None:
    id_, console = send(sensitive=False), browse()
    for content in (7, "Content-Transfer-Encoding: base64\n\na", "Content-Type: multipart/mixed; boundary=b\n\n--b"):
        connection.execute("UPDATE email_messages SET parameters = %s", [Jsonb({"subject": "S", "content": content})])

        assert console.get(f"/messages/{id_}").status_code == 200


@pytest.mark.parametrize("sensitive", [True, False])
def test_stored_content_is_exported_only_if_it_is_not_secret(
    store: str, send: Callable[..., UUID], database_url: str, browse: Browse, tmp_path: Path, sensitive: bool
) -> None:
    path, console = f"/messages/{send(sensitive=sensitive, attachment_store=store)}", browse()
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_ATTACHMENT_STORES=store)

    run("person", "ayse@example.com", "--export", str(folder := tmp_path / "export"))

    assert (folder / "person.json").is_file()
    assert any(b"4711" in file.read_bytes() for file in folder.rglob("*.mime")) is not sensitive
    assert (console.submit("/", f"{path}/download", file="1").status_code == 200) is not sensitive


@pytest.mark.parametrize("sensitive", [True, False])
def test_attachment_in_the_database_is_exported_only_if_it_is_not_secret(
    send: Callable[..., UUID], database_url: str, tmp_path: Path, sensitive: bool
) -> None:
    send(sensitive=sensitive)

    done = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)(
        "person", "ayse@example.com", "--export", str(folder := tmp_path / "export")
    )

    assert done.code == 0, done.err
    assert [file.read_bytes() == PDF for file in folder.rglob("*invoice.pdf")] == ([] if sensitive else [True])
