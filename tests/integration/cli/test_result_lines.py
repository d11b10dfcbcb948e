"""The lines in which commands report what they found or did."""

from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import emit
from tests.support.command_runner import CommandResult
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email
from tests.support.failed_events import insert_failed_order_event

Connection = psycopg.Connection[Any]


@pytest.fixture
def run_events(database_url: str, tmp_path: Path, connection: Connection) -> InProcessRunner:
    """The CLI with the destination ``erp``, which has assigned an id to order 42 and has one failed delivery."""
    file = tmp_path / "destinations.toml"
    file.write_text('[destinations.erp]\nurl = "http://127.0.0.1/events"\nevents = ["order.*"]\n')
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_DESTINATIONS=str(file), USER="ayse")
    insert_failed_order_event(connection)
    connection.execute("UPDATE outbox_events SET routed_at = now()")
    done = run("events", "ids", "set", "erp", "order:42", "SO-1", "--reason", "restored")
    assert done.code == 0, done.err
    return run


def test_providers_are_not_available_while_all_email_is_paused(run: InProcessRunner) -> None:
    def show_providers() -> str:
        return run("providers", OUTBOX_MAIL_PROVIDER_URL="console:").out

    assert run("pause", "tag", "console", "--reason", "campaign").code == 0
    assert "available" in show_providers()
    assert run("pause", "all", "--reason", "incident").code == 0

    shown = show_providers()
    assert "all email paused by ayse: incident" in shown
    assert "available" not in shown


def test_removed_address_is_not_also_reported_as_missing(run: InProcessRunner) -> None:
    run("suppressions", "add", "ada@example.com")

    removed = run("suppressions", "remove", "ada@example.com", "Ada <ADA@example.com>", "bo@example.com", "--json")

    assert removed.json == {"removed": 1, "not_suppressed": 1}


def test_person_export_counts_events(run: InProcessRunner, connection: Connection, tmp_path: Path) -> None:
    with connection.transaction():
        emit(connection, "customer.created", {"email": "ada@example.com"}, entity=("customer", "7"))

    done = run("person", "ada@example.com", "--entity", "customer:7", "--export", str(tmp_path / "ada"))

    assert done.out.startswith("Exported 0 emails and 1 event to ")


def test_history_does_not_show_a_remote_id_as_a_message(run_events: InProcessRunner) -> None:
    assert "events; 1 remote id;" in run_events("history").out


def test_confirming_only_stale_ids_names_the_option(run_events: InProcessRunner, connection: Connection) -> None:
    connection.execute("UPDATE outbox_event_remote_ids SET stale = true")

    done = run_events("events", "ids", "confirm", "erp", "--reason", "checked", "--yes")

    assert done.code == 1
    assert "add --stale" in done.err


def test_replay_without_events_reports_the_ids_that_it_marks(
    run_events: InProcessRunner, connection: Connection
) -> None:
    def replay(*arguments: str) -> CommandResult:
        return run_events("events", "replay", "erp", "--since", "1h", "--reason", "restored", *arguments)

    preview = replay("--dry-run").out
    assert "failed deliveries" in preview
    assert preview.endswith("Nothing was changed.\n")

    assert replay("--yes").out.endswith("Marked 1 remote id as stale.\n")
    assert connection.execute("SELECT stale FROM outbox_event_remote_ids").fetchall() == [(True,)]


def test_dry_run_explains_the_ids_that_it_would_not_change(connection: Connection, run: InProcessRunner) -> None:
    sent, failed = str(insert_email(connection, "SENT")), str(insert_email(connection, "FAILED"))

    for arguments, code in (([sent], 1), ([sent, "--json"], 1), ([sent, failed], 0)):
        result = run("requeue", *arguments, "--dry-run")
        assert result.code == code
        assert f"{sent}: status: the message is SENT" in result.err
        assert failed not in result.err


def test_strengthened_suppression_is_not_counted_as_added(run: InProcessRunner) -> None:
    run("suppressions", "add", "ada@example.com", "eve@example.com", "--kind", "complaint")

    added = run("suppressions", "add", "ada@example.com", "bob@example.com")
    imported = run("suppressions", "import", "-", "--kind", "manual", "--json", stdin="eve@example.com\n").json

    assert added.out == "Added: 1, already suppressed: 1, of which strengthened: 1\n"
    assert imported["added"] == 0
    assert imported["already_suppressed"] == 1
    assert imported["of_which_strengthened"] == 1


def test_retry_does_not_advise_requeuing_an_archived_email(connection: Connection, run: InProcessRunner) -> None:
    id_ = insert_email(connection, "FAILED")
    connection.execute(
        """WITH moved AS (DELETE FROM email_messages RETURNING *) INSERT INTO email_messages_archive
            SELECT a.* FROM moved m,
                jsonb_populate_record(NULL::email_messages_archive, to_jsonb(m) || '{"archived_at": "now"}') a"""
    )

    result = run("retry", str(id_), "--reason", "ticket")

    assert result.code == 1
    assert "is archived" in result.err


def test_empty_destination_is_reported_by_its_name(run: InProcessRunner) -> None:
    assert "destination: must not be empty" in run("events", "list", "--destination", "").err


@pytest.mark.parametrize("arguments", [("pause", "nope"), ("events", "pause", "nope"), ("list", "--status", "nope")])
def test_invalid_choice_is_a_plain_statement(arguments: tuple[str, ...]) -> None:
    result = InProcessRunner()(*arguments)

    assert result.code == 2
    assert "': 'nope' is not one of " in result.err
