"""Support finds an email by the subject that a customer quotes, and a failed search lists nothing."""

import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
from typer.testing import CliRunner

from outbox_mail.cli.app import app
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.mail.search.subject_terms import SUBJECT_INDEXED_TERM, build_subject_terms
from outbox_mail.mail.secrets.stored_parameters import SECRETS
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.names import PLAIN, PRERENDERED, PRERENDERED_READABLE
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.lookup import find_matches
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.operations.messages.subjects import SubjectRenderer
from outbox_mail.operations.privacy.erasure import erase_messages
from outbox_mail.operations.privacy.redaction import redact_address
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.status import Status
from outbox_mail.runtime.periodic_jobs import PeriodicJobs
from outbox_mail.runtime.wiring import build_attachment_stores, build_database
from outbox_mail.settings import load_settings
from outbox_mail.testing.waiting import wait_until
from tests.support.emails import Connection, insert_email
from tests.support.failed_events import insert_failed_order_event
from tests.support.fixtures.console import Browser
from tests.support.logins import build_role_url

Browse = Callable[..., Browser]
Index = Callable[[], None]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the template NOTE, whose parameter ``code`` is sensitive."""
    note = tmp_path / "templates" / "NOTE"
    note.mkdir(parents=True)
    (note / "subject.txt").write_text("Your order #{{ number }} {{ code | default('') }}")
    (note / "body.txt").write_text("Thank you")
    (note / "template.toml").write_text('sensitive = ["code"]')
    return note.parent


@pytest.fixture
def index(database_url: str, folder: Path) -> Index:
    """Runs the periodic job with the worker's database role."""
    settings = load_settings(database_url=build_role_url("worker", database_url), templates=str(folder))

    def run() -> None:
        with closing(build_database(settings, Signals(), process="test")) as database:
            PeriodicJobs(
                settings, database, build_attachment_stores(settings), Signals(), lambda _: False
            ).fill_search()

    return run


def insert_plain(connection: Connection, subject: str, status: str = "SENT", **columns: Any) -> UUID:
    return insert_email(connection, status, template=PLAIN, parameters={"subject": subject, "text": "Hi"}, **columns)


def find(connection: Connection, subject: str, **filters: Any) -> set[UUID]:
    return {row["id"] for row in list_messages(connection, MessageFilter(subject=subject, **filters)).messages}


def list_subject_terms(connection: Connection) -> set[str]:
    terms = connection.execute("SELECT unnest(tsvector_to_array(words)) FROM email_search")
    return {term for (term,) in terms if term.startswith(SUBJECT_INDEXED_TERM)}


def make_full_scan_due(connection: Connection) -> None:
    connection.execute("UPDATE email_search_progress SET complete_at = now() - interval '2 hours'")


def list_ids(html: str) -> list[UUID]:
    return [UUID(id_) for id_ in re.findall(r'href="[./]*messages/([0-9a-f-]{36})"', html)]


@pytest.mark.parametrize("scan_limit", [0, 10_000], ids=["through the index", "by a scan"])
def test_a_quoted_subject_is_found(
    connection: Connection, index: Index, monkeypatch: pytest.MonkeyPatch, scan_limit: int
) -> None:
    monkeypatch.setattr("outbox_mail.operations.messages.search._SCAN_LIMIT", scan_limit)
    order = insert_email(connection, "PENDING", parameters={"number": 1042})
    other_order = insert_email(connection, "SENT", parameters={"number": 10420}, to=["grace@example.com"])
    invoice = insert_plain(connection, "Invoice INV-2026-0042", "FAILED")
    insert_plain(connection, "Invoice INV-2026-0043")
    turkish = insert_email(connection, "SENT", template=PRERENDERED_READABLE, parameters={"subject": "İade alındı"})
    japanese = insert_plain(connection, "ご注文77の確認")
    index()
    expected = {
        "INV-2026-0042": {invoice},
        "#1042": {order},
        "Re: Your order 1042": {order},
        "[EXTERNAL] AW: Fwd: RE[2]: your ORDER #1042": {order},
        "order": {order, other_order},
        "iade ALINDI": {turkish},
        "77": {japanese},
        "order 0042": set(),
        "ada": set(),
        "'; -- \\ x:*": set(),
    }

    assert {text: find(connection, text) for text in expected} == expected
    assert find(connection, "order", recipient="grace") == {other_order}
    assert find(connection, "order", status=Status.PENDING) == {order}
    assert find(connection, "order", status=Status.SENT) == {other_order}
    assert find(connection, "invoice", status=Status.FAILED, error_code="smtp_550") == {invoice}
    assert not list_messages(connection, MessageFilter(recipient="order")).messages


def test_words_are_found_without_spaces_around_them(connection: Connection, index: Index) -> None:
    numbered = {insert_plain(connection, subject) for subject in ("Счёт №1042", "Factura Nº1042")}
    invoice = insert_plain(connection, "Invoice INV1042")
    acme = insert_plain(connection, "Your Acme™ order A1B2")
    chinese = insert_plain(connection, "您的订单已发货")
    japanese = insert_plain(connection, "ご注文ありがとうございます")
    index()
    expected = {
        "1042": {*numbered, invoice},
        "INV1042": {invoice},
        "104": set(),
        "Acme": {acme},
        "Acme™": {acme},
        "A2B1": set(),
        "订单": {chinese},
        "货": {chinese},
        "回复: 您的订单已发货": {chinese},
        "单订": set(),
        "ご注文": {japanese},
    }

    assert {text: find(connection, text) for text in expected} == expected


def test_secrets_do_not_reach_the_index(connection: Connection, index: Index) -> None:
    insert_email(connection, parameters={"number": 7, "code": "731904"})
    insert_email(connection, parameters={"number": 7, SECRETS: {"code": "ciphertext"}})
    insert_email(connection, template=PRERENDERED, parameters={"subject": "Reset 555111"})
    for template in (PLAIN, PRERENDERED_READABLE):
        secret = {"subject": "Reset 555222", "text": "Hi", SECRETS: {"subject": None}}
        insert_email(connection, template=template, parameters=secret)

    index()

    assert list_subject_terms(connection) == set(build_subject_terms("Your order 7 (hidden)"))
    assert connection.execute("SELECT FROM email_search WHERE words::text ILIKE '%order%'").fetchall() == []


def test_rows_that_cannot_be_rendered_do_not_block_indexing(connection: Connection, index: Index) -> None:
    insert_email(connection, parameters={})
    insert_email(connection, template="GONE")
    insert_email(connection, template="../x", locale="?")
    insert_email(connection, template=PLAIN, parameters={"subject": ["a list"]})
    good = insert_plain(connection, " ".join(map(str, range(5000))))

    index()

    assert find(connection, "42") == {good}
    assert list_messages(connection, MessageFilter(subject="42")).complete


def test_entries_from_before_the_upgrade_get_their_subjects(connection: Connection, index: Index) -> None:
    old = insert_plain(connection, "Invoice 42", created_at=timedelta(days=-9), since=timedelta(days=-9))
    update_search_index(connection)
    assert not list_messages(connection, MessageFilter(subject="42")).complete

    make_full_scan_due(connection)
    index()

    assert find(connection, "42") == {old}
    assert list_messages(connection, MessageFilter(subject="42")).complete


def test_a_subject_is_added_once_the_templates_are_back(connection: Connection, index: Index, folder: Path) -> None:
    waiting = insert_email(connection, parameters={"number": 1042})
    moved = folder.rename(folder.with_name("moved"))
    index()
    assert not list_messages(connection, MessageFilter(subject="1042")).complete

    moved.rename(folder)
    make_full_scan_due(connection)
    index()

    assert find(connection, "1042") == {waiting}


def test_the_subject_of_a_deleted_email_leaves_the_index(connection: Connection, index: Index) -> None:
    insert_plain(connection, "Invoice 42")
    index()
    assert list_subject_terms(connection)

    connection.execute("DELETE FROM email_messages")
    make_full_scan_due(connection)
    index()

    assert list_subject_terms(connection) == set()


def redact_colleague(database_url: str, id_: UUID, log: Path) -> None:
    with psycopg.connect(build_role_url("console", database_url), autocommit=True) as console:
        redact_address(
            console,
            MAIL,
            [id_],
            "carol@shop.example",
            replacement="erased@erased.invalid",
            by="ayse",
            reason="her request",
            erasure_log_path=str(log),
        )


def test_removing_a_bcc_recipient_keeps_the_subject(
    connection: Connection, index: Index, database_url: str, tmp_path: Path
) -> None:
    id_ = insert_plain(connection, "Invoice 9042", bcc=["carol@shop.example"])
    index()

    redact_colleague(database_url, id_, tmp_path / "erasures")

    assert find(connection, "9042") == {id_}
    assert find(connection, "9042", recipient="carol") == set()


def test_an_address_that_is_erased_from_a_subject_leaves_the_index(
    connection: Connection, index: Index, database_url: str, tmp_path: Path
) -> None:
    id_ = insert_plain(connection, "Invitation from carol@shop.example")
    index()
    assert find(connection, "carol") == {id_}

    redact_colleague(database_url, id_, tmp_path / "erasures")
    assert list_subject_terms(connection) == set()

    make_full_scan_due(connection)
    index()
    assert find(connection, "invitation") == {id_}
    assert find(connection, "carol") == set()


@pytest.mark.parametrize(("status", "exit_code"), [("PENDING", 1), ("SENT", 0)])
def test_encrypt_unindexes_a_parameter_that_became_sensitive(
    connection: Connection, index: Index, database_url: str, folder: Path, status: str, exit_code: int
) -> None:
    manifest = folder / "NOTE" / "template.toml"
    manifest.write_text("")
    id_ = insert_email(connection, status, parameters={"number": 1042, "code": "731904"})
    invoice = insert_plain(connection, "Invoice 42")
    index()
    assert find(connection, "731904") == {id_}

    manifest.write_text('sensitive = ["code"]')
    variables = {
        "OUTBOX_MAIL_DATABASE_URL": build_role_url("worker", database_url),
        "OUTBOX_MAIL_TEMPLATES": str(folder),
    }
    result = CliRunner().invoke(app, ["encrypt"], env=variables)

    assert result.exit_code == exit_code, result.output
    assert find(connection, "731904") == set()
    assert find(connection, "42") == {invoice}
    assert find(connection, "1042") == {id_}
    index()
    assert find(connection, "731904") == set()
    assert find(connection, "1042", recipient="ada") == {id_}


def test_a_running_indexer_does_not_undo_an_erasure(connection: Connection, database_url: str, folder: Path) -> None:
    id_ = insert_plain(connection, "For Ada Lovelace")
    renderer = SubjectRenderer(lambda: nullcontext(connection), lambda: Templates([folder]))
    erasures = []

    with psycopg.connect(database_url, autocommit=True) as eraser, ThreadPoolExecutor(1) as pool:
        is_blocked = f"SELECT WHERE cardinality(pg_blocking_pids({eraser.info.backend_pid})) > 0".encode()

        def render_then_erase(ids: Sequence[UUID]) -> Mapping[UUID, str]:
            subjects = renderer.render_for_index(ids)
            erasures.append(pool.submit(erase_messages, eraser, [id_], by="ayse", reason="her request"))
            wait_until(lambda: connection.execute(is_blocked).rowcount > 0, 30, "the erasure to wait")
            return subjects

        update_search_index(connection, render_subjects=render_then_erase)
        assert erasures[0].result().done == [id_]

    assert list_subject_terms(connection) == set()


def test_a_name_is_matched_as_a_recipient_and_as_a_subject(connection: Connection, index: Index) -> None:
    insert_plain(connection, "Welcome, Ada Lovelace", to=["ada.lovelace@example.com"])
    insert_plain(connection, "Welcome", to=["grace.hopper@example.com"])
    index()
    connection.execute("DELETE FROM email_messages WHERE 'grace.hopper@example.com' = ANY (\"to\")")

    assert [match.kind for match in find_matches(connection, "Ada Lovelace")] == ["subject", "recipient"]
    assert [match.kind for match in find_matches(connection, "ada love")] == ["recipient"]
    assert find_matches(connection, "Grace Hopper") == []


def test_the_search_box_lists_the_emails_with_a_subject(connection: Connection, index: Index, browse: Browse) -> None:
    invoice = insert_plain(connection, "Invoice INV-2026-0042", "FAILED")
    insert_plain(connection, "Invoice INV-2026-0043", "FAILED")
    index()

    response = browse().submit("/search", "/search", q="Re: Invoice INV-2026-0042")

    assert list_ids(response.text) == [invoice]
    assert "0042" not in str(response.url)
    assert "Act on all" in response.text
    assert "last two minutes" in response.text


@pytest.mark.parametrize(
    "path",
    [
        "/messages?search=expired",
        "/messages?status=FAILD",
        "/messages?since=2y",
        "/messages?after=nonsense",
        "/messages?to=grace@example.com",
        "/events?search=expired",
        "/events?status=FAILD",
        "/events?entity=order:7",
        "/suppressions?search=expired",
        "/journal?after=nonsense",
    ],
)
def test_a_mistyped_or_expired_link_lists_nothing(connection: Connection, browse: Browse, path: str) -> None:
    insert_email(connection, "FAILED")
    insert_failed_order_event(connection, idempotency_key="placed:42")

    response = browse().get(path)

    assert response.status_code in {400, 404}
    assert "<table" not in response.text
    assert "Act on all" not in response.text
    assert "messages found" not in response.text


@pytest.mark.parametrize(
    ("path", "field", "typed"),
    [
        ("/messages", "to", "ada@@example.com"),
        ("/messages", "entity", "order:"),
        ("/messages", "subject", "###"),
        ("/events", "entity", "order:"),
    ],
)
def test_a_mistyped_search_keeps_its_input_and_lists_nothing(
    connection: Connection, browse: Browse, path: str, field: str, typed: str
) -> None:
    insert_email(connection, "FAILED")
    insert_failed_order_event(connection, idempotency_key="placed:42")

    response = browse().submit(path, path, **{field: typed})

    assert response.status_code == 400
    assert f'value="{typed}"' in response.text
    assert "<table" not in response.text
    assert "Act on all" not in response.text
