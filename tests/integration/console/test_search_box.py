"""The search box, the email list with its row selection, and the entity page."""

import re
from collections.abc import Callable
from html import unescape
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg.types.json import Jsonb

from outbox_mail.console.auth import AccessPolicy
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.snapshots import save_snapshot
from outbox_mail.operations.audit_log import list_audit_entries
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import UserRegistry, hash_password
from outbox_mail.operations.messages.lookup import find_matches
from outbox_mail.operations.templates.versions import push_templates
from tests.support.emails import insert_email, read_statuses
from tests.support.failed_events import insert_failed_order_event
from tests.support.fixtures.console import Browser

Connection = psycopg.Connection[Any]


@pytest.fixture
def console(browse: Callable[..., Browser]) -> Browser:
    return browse(below="/mail")


def push_note_template(connection: Connection, folder: Path, subject: str, manifest: str = "") -> None:
    (folder / "NOTE").mkdir(exist_ok=True)
    for name, text in {"subject.txt": subject, "body.txt": "{{ body_only }}", "template.toml": manifest}.items():
        (folder / "NOTE" / name).write_text(text)
    push_templates(connection, folder, by="ayse", reason="test")


def search(console: Browser, term: str) -> Any:
    return console.submit("/search", "/search", q=term)


def list_ids(html: str) -> list[UUID]:
    return [UUID(id_) for id_ in re.findall(r'href="[./]*messages/([0-9a-f-]{36})"', html)]


@pytest.mark.quick
def test_an_identifier_leads_straight_to_its_page(connection: Connection, console: Browser) -> None:
    insert_email(connection, "SENT", provider_message_id="other", idempotency_key="other")
    email = insert_email(connection, "SENT", provider_message_id="<A'b\\1@mx.example>", idempotency_key="receipt 42")
    event, delivery = insert_failed_order_event(connection, idempotency_key="placed:42")
    expected = {
        f" {str(email).upper()} ": f"messages/{email}",
        f"<{email}@example.com>": f"messages/{email}",
        "A'b\\1@mx.example": f"messages/{email}",
        "receipt 42": f"messages/{email}",
        str(event): f"events/{event}",
        str(delivery): f"events/{delivery}",
        "placed:42": f"events/{event}",
        **dict.fromkeys(("order:42", "Order:42", "ORDER #42", "order#42", "#42", "42"), f"entities/{event}"),
    }

    assert {term: search(console, term).url.path.removeprefix("/mail/") for term in expected} == expected


@pytest.mark.quick
@pytest.mark.parametrize("term", ["ADA@example.com", "ada"])
def test_a_recipient_is_listed_and_stays_out_of_the_url(connection: Connection, console: Browser, term: str) -> None:
    sent, failed = insert_email(connection, "SENT"), insert_email(connection, "FAILED")
    insert_email(connection, "FAILED", to=["grace@example.com"])

    response = search(console, term)

    assert list_ids(response.text) == [failed, sent]
    assert list(response.url.params) == ["search"]
    [tab] = re.findall(r'href="\.([^"]*)">Failed', response.text)
    assert list_ids(console.get(unescape(tab)).text) == [failed]


def test_an_ambiguous_term_lists_every_match(connection: Connection, console: Browser) -> None:
    email = insert_email(connection, "SENT", idempotency_key="order:42")
    event, _ = insert_failed_order_event(connection, idempotency_key="order:42")

    html = search(console, "order:42").text

    assert all(f'./{path}"' in html for path in (f"messages/{email}", f"events/{event}", f"entities/{event}"))


def test_an_id_without_a_type_lists_every_entity(connection: Connection, console: Browser) -> None:
    for type_, id_ in (("Invoice", "42"), ("customer", "420"), ("ticket", "42")):
        insert_email(connection, entity_type=type_, entity_id=id_)
    insert_failed_order_event(connection)

    assert [match.label for match in find_matches(connection, "#42")] == ["Invoice:42", "order:42", "ticket:42"]
    assert [match.label for match in find_matches(connection, "invoice 42")] == ["Invoice:42"]
    assert "Did you mean Invoice:42?" in console.submit("/messages", "/messages", entity="invoice 42").text


def test_unknown_and_invalid_terms_are_explained(connection: Connection, console: Browser) -> None:
    insert_email(connection, "SENT")
    for term in (str(uuid4()), "order:7", "<b>x</b>", "<>", "':* | \\", "nobody"):
        html = search(console, term).text
        assert "No matches" in html
        assert "<b>" not in html
    assert {search(console, term).status_code for term in (" ", "a\0", "x" * 1001)} == {400}
    assert console.get(f"/entities/{uuid4()}").status_code == 404


@pytest.mark.parametrize("indexed", ["after sending", "before sending", "long before", "without provider ids"])
def test_the_index_finds_old_provider_ids(connection: Connection, indexed: str) -> None:
    id_ = insert_email(connection, "PENDING")
    if indexed != "after sending":
        update_search_index(connection)
    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now(), provider_message_id = '<Q1@mx>'")
    if indexed in {"long before", "without provider ids"}:
        connection.execute("UPDATE email_messages SET sent_at = now() - interval '1 day'")
        connection.execute("UPDATE email_search_progress SET complete_at = now() - interval '2 hours'")
    if indexed == "without provider ids":
        connection.execute("UPDATE email_search SET sent_at = now() - interval '1 day'")
    update_search_index(connection)
    connection.execute("UPDATE email_messages SET sent_at = now() - interval '1 day'")

    assert [match.id for match in find_matches(connection, "<Q1@mx>")] == [id_]
    assert find_matches(connection, "Q1") == []
    assert connection.execute("SELECT FROM email_search WHERE words::text LIKE '%Q1@mx%'").fetchall() == []


def test_a_full_scan_leaves_current_index_entries_alone(connection: Connection) -> None:
    for status, provider_id in (("SENT", "Q1"), ("SENT", None), ("FAILED", None), ("PENDING", None)):
        insert_email(connection, status, provider_message_id=provider_id)
    update_search_index(connection)
    before = set(connection.execute("SELECT message_id, xmin::text FROM email_search"))
    connection.execute("UPDATE email_search_progress SET complete_at = now() - interval '2 hours'")

    update_search_index(connection)

    assert set(connection.execute("SELECT message_id, xmin::text FROM email_search")) == before


def test_subjects_are_masked_and_bad_rows_are_still_listed(
    connection: Connection, console: Browser, tmp_path: Path
) -> None:
    push_note_template(connection, tmp_path, "{{ name }}, your code is {{ code }}", 'sensitive = ["code"]')
    ids = {
        insert_email(connection, "SENT", parameters=Jsonb({"name": "<Ada>", "code": "731904x"})),
        insert_email(connection, "SENT", parameters=Jsonb({})),
        insert_email(connection, "SENT", parameters=Jsonb({"name": "x" * 2_000_000, "code": ["731904x"]})),
        insert_email(connection, "SENT", template="GONE", template_version=uuid4()),
        insert_email(connection, "SENT", template="../x", locale="?"),
    }
    connection.execute("UPDATE email_messages SET sent_at = 'infinity' WHERE template = 'GONE'")

    html = console.get("/messages").text

    assert set(list_ids(html)) == ids
    assert "&lt;Ada&gt;, your code is" in html
    assert "731904x" not in html


def test_a_subject_uses_the_sent_version_and_the_current_sensitive_list(
    connection: Connection, console: Browser, tmp_path: Path
) -> None:
    parameters = {"code": "731904x", "body_only": "Hello"}
    push_note_template(connection, tmp_path, "Old wording {{ code }}")
    version = Templates([tmp_path]).render("NOTE", parameters).template_snapshot
    assert version is not None
    save_snapshot(connection, version)
    insert_email(connection, "SENT", parameters=Jsonb(parameters), template_version=version.id)
    push_note_template(connection, tmp_path, "New wording", 'sensitive = ["code"]')

    html = console.get("/messages").text

    assert "Old wording" in html
    assert "731904x" not in html


def test_the_entity_page_merges_emails_and_events(connection: Connection, console: Browser) -> None:
    first = insert_email(connection, "SENT", entity_type="order", entity_id="42")
    event, delivery = insert_failed_order_event(connection)
    last = insert_email(connection, "PENDING", entity_type="order", entity_id="42")
    insert_email(connection, "SENT", entity_type="order", entity_id="421")

    for id_ in (first, event, delivery):
        html = console.get(f"/entities/{id_}").text
        assert re.findall(r'href="\.\./\w+/([0-9a-f-]{36})"', html) == list(map(str, (last, event, delivery, first)))
        assert "http_422" in html


def test_dismissed_emails_have_their_own_tabs(connection: Connection, console: Browser) -> None:
    codes = {"Failed": "smtp_550", "Cancelled": "cancelled", "Discarded": "discarded"}
    ids = {title: insert_email(connection, "FAILED", error_code=code) for title, code in codes.items()}
    html = console.get("/messages").text

    for title, id_ in ids.items():
        [tab] = re.findall(rf'href="\.([^"]*)">{title}<', html)
        assert list_ids(console.get(unescape(tab)).text) == [id_]


@pytest.mark.parametrize(
    ("action", "status", "result"),
    [("requeue", "FAILED", "PENDING"), ("cancel", "PENDING", "cancelled"), ("discard", "FAILED", "discarded")],
)
def test_an_action_changes_only_the_ticked_eligible_rows(
    connection: Connection, console: Browser, action: str, status: str, result: str
) -> None:
    ticked, other, sent = (
        insert_email(connection, status),
        insert_email(connection, status),
        insert_email(connection, "SENT"),
    )
    before = read_statuses(connection)
    boxes = {f"id:{ticked}": "on", f"id:{sent}": "on"}

    response = console.submit("/messages", f"/selection?status={status}", action=action, reason="ticket 12", **boxes)

    assert "1 of 2 messages" in response.text
    assert list_ids(response.text) == [other]
    assert read_statuses(connection) == before | {ticked: result}
    entry = list_audit_entries(connection).entries[0]
    assert entry.action == action
    assert entry.messages == 1


def test_a_rejected_selection_changes_nothing_and_keeps_its_ticks(connection: Connection, console: Browser) -> None:
    box = {f"id:{insert_email(connection, 'FAILED')}": "on"}
    before = read_statuses(connection)

    assert console.submit("/messages", "/selection", action="requeue", reason="none ticked").status_code == 400
    assert console.submit("/messages", "/selection", action="cancel", reason="wrong status", **box).status_code == 409
    response = console.submit("/messages", "/selection", action="requeue", reason=" ", **box)

    assert response.status_code == 400
    assert response.text.count(" checked>") == 1
    assert read_statuses(connection) == before


def test_searching_needs_support_and_acting_needs_operator(
    connection: Connection, browse: Callable[..., Browser]
) -> None:
    id_ = insert_email(connection, "FAILED", entity_type="order", entity_id="42")
    password = hash_password("correct horse battery")
    console = browse(AccessPolicy(users=UserRegistry({str(role): (role, password) for role in Role})))
    console.auth = ("support", "correct horse battery")

    assert search(console, "order:42").status_code == 200
    assert "checkbox" not in console.get("/messages").text
    box = {f"id:{id_}": "on"}
    assert console.submit("/messages", "/selection", action="requeue", reason="ticket 12", **box).status_code == 403
    console.auth = ("viewer", "correct horse battery")
    assert {console.get(path).status_code for path in ("/search", f"/entities/{id_}")} == {403}
