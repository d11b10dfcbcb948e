"""Delivery feedback and suppressions in the console, ``show``, ``doctor`` and the gauges."""

import json
import re
from typing import Any

import pytest
from psycopg.types.json import Jsonb

from outbox_mail import unsubscribe
from outbox_mail.console.auth import AccessPolicy
from outbox_mail.operations.audit_log import list_audit_entries
from outbox_mail.operations.auth.console_users import read_users_file
from outbox_mail.operations.doctor.feedback import check_feedback
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.feedback.suppressions import (
    SuppressionKind,
    add_suppressions,
    list_suppressions,
    store_suppressions,
)
from outbox_mail.operations.messages.timeline import build_timeline
from outbox_mail.settings import load_settings
from outbox_mail.telemetry.gauge_queries import read_gauges
from outbox_mail.telemetry.setup import make_connection_factory
from tests.support.commands import InProcessRunner
from tests.support.console_server import PROXY_USERS_FILE
from tests.support.emails import Connection, insert_email
from tests.support.logins import build_role_url
from tests.support.sample_emails import insert_email_with_feedback, report_feedback


@pytest.fixture
def command(database_url: str) -> InProcessRunner:
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("support", database_url))


def test_show_lists_the_state_of_each_recipient(connection: Connection, command: InProcessRunner) -> None:
    id_, other = insert_email_with_feedback(connection), insert_email(connection, "SENT")

    shown = json.loads(command("show", str(id_), "--json").out)
    text = command("show", str(id_)).out

    assert [(each["recipient"], each["state"]) for each in shown["delivery"]] == [
        ("ada@example.com", "delivered"),
        ("bob@example.com", "hard_bounce"),
        ("cem@example.com", "no_feedback"),
        ("dan@example.com", "suppressed"),
    ]
    assert shown["status"] == "SENT"
    assert shown["arrived"] is True
    assert re.search(r"bob@example.com +hard bounce +5.1.1", text)
    assert "[red]" in text
    assert "\u202e" not in text
    assert json.loads(command("show", str(other), "--json").out)["delivery"] == []
    assert "feedback" not in command("show", str(other)).out


def test_timeline_lists_feedback_after_acceptance_despite_clock_skew(connection: Connection) -> None:
    steps = build_timeline(connection, insert_email_with_feedback(connection)).events

    assert [step.what for step in steps] == ["enqueued", "accepted", "delivered", "delayed", "hard bounce"]


def test_message_and_entity_pages_show_feedback_as_text(connection: Connection, browse) -> None:
    id_, other = insert_email_with_feedback(connection), insert_email(connection, "SENT")
    console = browse()

    page, entity = console.get(f"/messages/{id_}").text, console.get(f"/entities/{id_}").text

    assert all(f">{label}</span>" in page for label in ("Delivered", "Hard bounce", "No feedback", "Suppressed"))
    assert "&lt;b&gt;no such user" in page
    assert "<b>" not in page
    assert "\u202e" not in page
    assert ">Hard bounce</span>" in entity
    assert "<h2>Delivery</h2>" not in console.get(f"/messages/{other}").text


@pytest.mark.parametrize(
    ("kind", "proof"), [("delivered", "this email arrived"), ("hard_bounce", "the provider accepted this email")]
)
def test_unknown_outcome_shows_what_feedback_proves(
    connection: Connection, command: InProcessRunner, browse, kind: str, proof: str
) -> None:
    id_ = insert_email(connection, "FAILED", error_code="outcome_unknown", provider="ses")
    assert "Feedback proves" not in command("show", str(id_)).out

    report_feedback(connection, id_, "ada@example.com", kind)

    assert f"Feedback proves that {proof}" in command("show", str(id_)).out
    assert f"Feedback proves that {proof}" in browse().get(f"/messages/{id_}").text


def test_refusal_of_one_recipient_does_not_prove_acceptance(connection: Connection, command: InProcessRunner) -> None:
    outcomes = Jsonb({"ada@example.com": {"state": "refused", "code": "550", "text": "5.1.1 no such user"}})
    id_ = insert_email(connection, "FAILED", error_code="outcome_unknown", cc=["bob@example.com"], outcomes=outcomes)
    report_feedback(connection, id_, "ada@example.com", "hard_bounce")

    shown = command("show", str(id_)).out

    assert "hard bounce" in shown
    assert "Feedback proves" not in shown


def test_audit_log_shows_the_counts_of_an_import(connection: Connection, browse) -> None:
    entries, ignored = [("ayse@example.com", SuppressionKind.COMPLAINT)], {"active_skipped": 3, "unknown_skipped": 2}
    store_suppressions(connection, entries, source="import", by="ayse", reason="test", ignored_rows=ignored)

    page = browse().get("/journal").text

    assert all(count in page for count in ("complaint 1", "active skipped 3", "unknown skipped 2"))


def test_suppressions_are_searched_and_paged_without_addresses_in_urls(connection: Connection, browse) -> None:
    addresses = [f"user{number:02}@example.com" for number in range(60)]
    add_suppressions(connection, [*addresses, "zed@example.org"], by="ayse", reason="test")
    console = browse(below="/mail")

    first = console.submit("/suppressions", "/suppressions", address="@EXAMPLE.com")
    link = re.search(r'href="\./([^"]+)">Next page', first.text)[1]
    second = console.get(link)

    assert re.findall(r"<strong>(\S+@\S+)</strong>", first.text + second.text) == addresses
    assert "example" not in f"{first.url} {link}".lower()
    assert "Next page" not in second.text
    assert console.get("/suppressions?search=old").status_code == 404
    assert console.submit("/suppressions", "/suppressions", address="\0").status_code < 500


@pytest.mark.parametrize(
    ("role", "one", "several"), [("viewer", 403, 403), ("support", 200, 400), ("operator", 200, 200)]
)
def test_roles_limit_changes_to_suppressions(
    connection: Connection, browse, tmp_path, role: str, one: int, several: int
) -> None:
    add_suppressions(connection, [f"old{number}@example.com" for number in range(3)], by="ayse", reason="test")
    (tmp_path / "users.toml").write_text(PROXY_USERS_FILE)
    console = browse(AccessPolicy(users=read_users_file(tmp_path / "users.toml")), client="10.0.0.1")
    console.headers.update({"X-Forwarded-User": "sam", "X-Forwarded-Groups": "operator"})
    csrf = re.search(r'name="csrf" value="(\w+)"', console.get("/suppressions").text)[1]
    console.headers.update({"X-Forwarded-Groups": role, "Origin": "http://127.0.0.1:8900"})

    def post(action: str, fields: dict[str, str]) -> int:
        return console.post(f"/suppressions/{action}", data={"csrf": csrf, "reason": "ticket 7", **fields}).status_code

    assert console.get("/suppressions").status_code == one
    assert post("add", {"addresses": "new0@example.com"}) == one
    assert post("remove", {"address:old0@example.com": "on"}) == one
    assert post("add", {"addresses": "new1@example.com, new2@example.com"}) == several
    assert post("remove", {"address:old1@example.com": "on", "address:old2@example.com": "on"}) == several

    expected = {"viewer": "old0 old1 old2", "support": "new0 old1 old2", "operator": "new0 new1 new2"}[role]
    assert [each.address.partition("@")[0] for each in list_suppressions(connection)] == expected.split()
    entries = list_audit_entries(connection, by="sam").entries
    assert len(entries) == 2 * [one, several].count(200)
    assert "@" not in str(entries)


@pytest.mark.parametrize(
    ("action", "fields"),
    [
        ("add", {"addresses": "ada@example.com, not@@valid", "reason": "ticket 7"}),
        ("add", {"addresses": "ada@example.com", "reason": " "}),
        ("remove", {"reason": "ticket 7"}),
    ],
)
def test_invalid_change_is_rejected(connection: Connection, browse, action: str, fields: dict[str, str]) -> None:
    response = browse().submit("/suppressions", f"/suppressions/{action}", **fields)

    assert response.status_code == 400
    assert fields.get("addresses", "") in response.text
    assert not list_suppressions(connection)


def test_gauge_counts_recent_feedback(connection: Connection, database_url: str) -> None:
    insert_email_with_feedback(connection)
    connection.execute("UPDATE email_feedback SET received_at = now() - interval '1 hour' WHERE kind = 'delivered'")

    def read_as_relay() -> Any:
        with make_connection_factory(build_role_url("relay", database_url))() as relay:
            return read_gauges(relay, stale_seconds=60, timeout_seconds=60)["outbox_mail_feedback_lately"]

    assert read_as_relay() == {("ses", "deferred"): 2, ("ses", "hard_bounce"): 1}


def test_doctor_reports_silent_webhooks_and_many_bounces(connection: Connection, database_url: str) -> None:
    settings = load_settings(database_url=database_url, feedback_secrets=f"ses:{'s' * 32}")
    assert check_feedback(connection, load_settings(database_url=database_url)) == []
    assert check_feedback(connection, settings).level is Severity.OK

    connection.execute(
        """INSERT INTO outbox_minutes SELECT (jsonb_populate_record(NULL::outbox_minutes,
            jsonb_object_agg(column_name, 0) || jsonb_build_object(
                'at', now() - interval '1 hour', 'channel', 'mail', 'provider', 'ses', 'sent', 50))).*
            FROM information_schema.columns WHERE table_name = 'outbox_minutes'"""
    )
    [silent] = check_feedback(connection, settings)
    assert "no notification has arrived from ses" in silent.found

    for number in range(10):
        report_feedback(connection, None, f"user{number}@example.com", "hard_bounce", provider_message_id=str(number))
    assert check_feedback(connection, settings).level is Severity.OK
    report_feedback(connection, None, "last@example.com", "hard_bounce", provider_message_id="last")
    [bounces] = check_feedback(connection, settings)
    assert bounces.level == Severity.WARNING
    assert "hard bounces 11" in bounces.found


def test_bulk_action_never_ignores_the_feedback_filter(connection: Connection, browse) -> None:
    insert_email_with_feedback(connection)
    report_feedback(connection, insert_email(connection, "FAILED"), "ada@example.com", "hard_bounce")
    console = browse()

    assert "Act on all" not in console.get("/messages?feedback=bounced").text
    assert 'name="reason"' in console.get("/act?action=requeue").text
    assert 'name="reason"' not in console.get("/act?action=requeue&feedback=bounced").text
    for query in ("feedback=lost", "feedback=bounced&status=FAILED"):
        assert console.get(f"/messages?{query}").status_code == 400


def test_search_shows_the_address_as_written_and_its_categories(connection: Connection, browse) -> None:
    console = browse()
    typed = "zoe@straße.example, Gil <g@x.example>"
    assert "Added 2 of 2" in console.submit("/suppressions", "/suppressions/add", addresses=typed, reason="a").text
    unsubscribe(connection, "zoe@straße.example", "spring-offers", account="gym")

    page = console.submit("/suppressions", "/suppressions", address="straße").text

    assert re.findall(r"<strong>(.*@.*)</strong>", page) == ["zoe@straße.example"] * 2
    assert "spring-offers" in page
    assert 'suppressions">Suppressions' in console.get("/").text


def test_strengthened_suppression_is_not_counted_as_added(connection: Connection, browse) -> None:
    add_suppressions(connection, ["ada@example.com"], kind=SuppressionKind.COMPLAINT, by="ayse", reason="test")

    page = browse().submit(
        "/suppressions", "/suppressions/add", addresses="ada@example.com, bob@example.com", reason="ticket 7"
    )

    assert "Added 1 of 2 addresses to the list. All email is now stopped for 1 address" in page.text


@pytest.mark.parametrize(
    ("field", "remaining"),
    [("account:gym:ada@example.com", "for all accounts"), ("address:ada@example.com", "for the account gym")],
)
def test_removal_names_the_entry_that_still_applies(connection, browse, field: str, remaining: str) -> None:
    console = browse()
    for account in ("", "gym"):
        console.submit("/suppressions", "/suppressions/add", addresses="ada@example.com", account=account, reason="a")

    response = console.submit("/suppressions", "/suppressions/remove", **{field: "on"}, reason="ticket 7")

    assert f"still suppressed {remaining}" in response.text
