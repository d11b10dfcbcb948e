"""Support staff can read and search for any name, find an order, and see when something happened."""

import csv
import io
import re
from datetime import UTC, datetime

import pytest

from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.mail.templates.names import PLAIN
from outbox_mail.operations.messages.lookup import find_matches
from tests.support.emails import Connection, insert_email
from tests.support.failed_events import insert_failed_order_event
from tests.support.world_names import WORLD_NAMES

LONG_AGO = datetime(2020, 3, 5, 22, 30, tzinfo=UTC)


def insert_indexed_email(connection: Connection, subject: str, **columns: object) -> object:
    id_ = insert_email(connection, "SENT", template=PLAIN, parameters={"subject": subject, "text": "Hi"}, **columns)
    update_search_index(connection, render_subjects=lambda ids: dict.fromkeys(ids, subject))
    return id_


def insert_email_for_each_name(connection: Connection) -> list[str]:
    mailboxes = [f"{name} <customer@example.com>" for name in WORLD_NAMES.values()]
    for mailbox in mailboxes:
        insert_email(connection, "SENT", to=[mailbox])
    return mailboxes


def strip_tags(html: str) -> str:
    return " ".join(re.sub(r"<[^>]*>", "", html).split())


def read_times(html: str) -> list[str]:
    return re.findall(r"<time [^>]*>([^<]*)</time>", html)


@pytest.mark.parametrize("term", ["order:42", "Order:42"])
def test_type_and_id_lead_to_the_entity_despite_a_matching_subject(connection: Connection, browse, term: str) -> None:
    id_ = insert_indexed_email(connection, "Your order 42", entity_type="order", entity_id="42")

    assert browse().submit("/search", "/search", q=term).url.path == f"/entities/{id_}"


def test_type_and_id_of_no_entity_still_find_a_subject(connection: Connection) -> None:
    insert_indexed_email(connection, "Your order 42")

    assert [match.kind for match in find_matches(connection, "order:42")] == ["subject"]


def test_every_link_in_the_search_results_has_its_own_text(connection: Connection, browse) -> None:
    for _ in range(2):
        insert_indexed_email(connection, "Welcome, ada", provider_message_id="ada", entity_type="user", entity_id="ada")

    html = browse().submit("/search", "/search", q="ada").text

    links = [strip_tags(link) for link in re.findall(r'<td class="grow">(<a .*?</a>)', html, re.DOTALL)]
    assert len(set(links)) == len(links) == 5


def test_old_email_shows_its_date_in_the_browsers_time_zone(connection: Connection, browse) -> None:
    id_ = insert_email(connection, "SENT", entity_type="order", entity_id="42")
    connection.execute("UPDATE email_messages SET created_at = %(at)s, sent_at = %(at)s", {"at": LONG_AGO})
    console = browse()
    console.cookies["zone"] = "Europe/Istanbul"

    for path in ("/messages", f"/messages/{id_}", f"/entities/{id_}"):
        assert set(read_times(console.get(path).text)) == {"2020-03-06 01:30"}, path


def test_old_event_shows_its_date(connection: Connection, browse) -> None:
    event, _ = insert_failed_order_event(connection)
    connection.execute("UPDATE outbox_event_deliveries SET failed_at = %s", [LONG_AGO])
    console = browse()

    for path in ("/events", f"/events/{event}"):
        assert "2020-03-05 22:30" in read_times(console.get(path).text), path


def test_email_of_the_last_day_shows_its_age(connection: Connection, browse) -> None:
    insert_email(connection, "SENT")
    connection.execute("UPDATE email_messages SET sent_at = now() - interval '23 hours 10 minutes'")

    assert read_times(browse().get("/messages").text) == ["23 h ago"]


def test_time_at_the_end_of_the_calendar_is_listed_in_any_time_zone(connection: Connection, browse) -> None:
    insert_email(connection, "SENT")
    connection.execute("UPDATE email_messages SET sent_at = '9999-12-31 23:00+00'")
    console = browse()
    console.cookies["zone"] = "Asia/Tokyo"

    assert read_times(console.get("/messages").text) == ["9999-12-31 23:00"]


def test_names_survive_csv_export(connection: Connection, browse) -> None:
    mailboxes = insert_email_for_each_name(connection)

    exported = browse().get("/messages.csv").content.decode("utf-8-sig")

    assert {row["to"] for row in csv.DictReader(io.StringIO(exported))} == set(mailboxes)


def test_names_survive_in_the_list(connection: Connection, browse) -> None:
    insert_email_for_each_name(connection)

    html = browse().get("/messages").text

    assert [script for script, name in WORLD_NAMES.items() if name not in html] == []


@pytest.mark.parametrize("is_indexed", [False, True])
def test_names_can_be_searched_for(connection: Connection, is_indexed: bool) -> None:
    insert_email_for_each_name(connection)
    if is_indexed:
        update_search_index(connection)

    assert [script for script, name in WORLD_NAMES.items() if not find_matches(connection, name)] == []


def test_domain_with_vowel_signs_can_be_searched_for(connection: Connection, browse) -> None:
    id_ = insert_email(connection, "SENT", to=["priya@उदाहरण.भारत"])

    assert str(id_) in browse().submit("/search", "/search", q="@उदाहरण.भारत").text
