"""A person's export and erasure cover their subscriptions, and erasure says which choices it removes."""

import pytest

from outbox_mail.accounts import erase_account, erase_person
from outbox_mail.operations.privacy.erasure_plan import plan_erasure
from outbox_mail.operations.privacy.final_check import Occurrence, find_occurrences
from outbox_mail.operations.unsubscribe.subscription import change_subscription
from outbox_mail.outbox.write.statements import run_statements
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email
from tests.support.event_routes import configure, emit_and_route, set_workers
from tests.support.logins import build_role_url
from tests.support.unsubscribe_sites import insert_subscription

ADA, BO = "ada@example.com", "bo@example.com"


@pytest.fixture
def url(database_url):
    return build_role_url("console", database_url)


@pytest.fixture
def run(url):
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=url, USER="ayse")


@pytest.fixture(autouse=True)
def tokens(connection):
    return [
        insert_subscription(connection, ADA, "offers", is_unsubscribed=True),
        insert_subscription(connection, ADA, "newsletter", "gym", is_unsubscribed=True),
        insert_subscription(connection, ADA, "tips", "gym"),
        insert_subscription(connection, BO, "newsletter", "gym", is_unsubscribed=True),
    ]


def list_rows(connection):
    return connection.execute("SELECT address, category FROM email_subscriptions ORDER BY 1, 2").fetchall()


def test_export_has_choices_and_categories_but_no_token(connection, run, tokens, tmp_path):
    insert_email(connection, "SENT", category="tips")

    exported = run("person", "Ada@Example.com", "--json").json
    assert run("person", ADA, "--export", str(tmp_path / "ada")).code == 0
    files = "".join(path.read_text() for path in (tmp_path / "ada").rglob("*") if path.is_file())

    assert [(s["account"], s["category"], bool(s["unsubscribed_at"])) for s in exported["subscriptions"]] == [
        (None, "offers", True),
        ("gym", "newsletter", True),
        ("gym", "tips", False),
    ]
    assert exported["messages"][0]["category"] == "tips"
    assert "Unsubscribed from gym/newsletter since" in files
    assert not any(token.hex in files.replace("-", "") for token in tokens)
    assert len(run("person", ADA, "--account", "gym", "--json").json["subscriptions"]) == 2


def test_erasure_names_each_choice_before_and_after_it_deletes_every_row(connection, run):
    assert find_occurrences(connection, ADA) == [Occurrence("email_subscriptions", None, "address")]

    preview = run("person", ADA, "--erase", "--dry-run")
    erased = run("person", ADA, "--erase", "--yes")

    assert erased.code == 0
    for category in ("offers", "gym/newsletter"):
        assert f"Erasure removes the choice to unsubscribe from {category}" in preview.out
        assert f"The choice to unsubscribe from {category} was removed" in erased.out
    assert "tips" not in preview.out + erased.out
    assert list_rows(connection) == [(BO, "newsletter")]


def test_choice_after_the_preview_needs_a_new_confirmation(connection, tokens):
    confirmed = plan_erasure(connection, ADA).fingerprint

    run_statements(connection, change_subscription(tokens[2].hex, unsubscribe=True))

    assert plan_erasure(connection, ADA).fingerprint != confirmed


def test_refused_erasure_keeps_the_choices(connection, run):
    insert_email(connection)

    refused = run("person", ADA, "--erase", "--yes", "--json")

    assert refused.json["refused"]
    assert refused.json["unsubscribed"] == ["offers", "gym/newsletter"]
    assert len(list_rows(connection)) == 4


def test_erasure_changes_only_the_named_accounts_choices(connection, url):
    assert erase_person(ADA, reason="asked", database_url=url).accounts == ("gym",)
    assert len(list_rows(connection)) == 4

    result = erase_person("gym", ADA, reason="asked", database_url=url)

    assert result.is_complete
    assert ["gym/newsletter" in note for note in result.notes] == [True]
    assert list_rows(connection) == [(ADA, "offers"), (BO, "newsletter")]


@pytest.mark.parametrize("erased", ["person", "account"])
def test_erasure_covers_the_events_of_clicks_without_asking_whose_they_are(connection, url, tokens, erased):
    set_workers(connection, configure("crm", "mail.unsubscribed"))
    run_statements(connection, change_subscription(tokens[2].hex, unsubscribe=True))
    emit_and_route(connection)
    connection.execute("UPDATE outbox_event_deliveries SET status = 'SENT', sent_at = now()")
    assert {each.table for each in find_occurrences(connection, ADA, "gym")} == {"email_subscriptions", "outbox_events"}

    if erased == "person":
        result = erase_person("gym", ADA, reason="asked", database_url=url)
    else:
        result = erase_account("gym", reason="left", database_url=url)

    assert result.is_complete
    assert find_occurrences(connection, ADA, "gym") == []
    assert list_rows(connection) == [(ADA, "offers"), *([(BO, "newsletter")] if erased == "person" else [])]
