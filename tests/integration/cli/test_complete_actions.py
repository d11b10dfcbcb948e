"""A command does all that it was asked, or says what it left undone."""

import pytest

from outbox_mail.cli.commands import actions as action_commands
from outbox_mail.operations import close_matches
from outbox_mail.operations.holds import attribute_values
from outbox_mail.operations.messages import actions, eligibility
from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_emails
from tests.support.stored_emails import count_by_status, insert_failed

CONFIRMED = ("--reason", "r", "--yes")


@pytest.mark.quick
def test_cancel_covers_every_match(
    run: InProcessRunner, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eligibility, "_BATCH_SIZE", 40)
    insert_emails(connection, 101, tags=["sale"])

    preview = run("cancel", "--tag", "sale", "--dry-run", "--json").json
    result = run("cancel", "--tag", "sale", *CONFIRMED)

    assert [group["messages"] for group in preview["groups"]] == [101]
    assert result.out == "101 messages cancelled.\n"
    assert result.code == 0
    assert count_by_status(connection, "PENDING") == 0


def test_limit_reports_the_remaining_matches(run: InProcessRunner, connection: Connection) -> None:
    ids = insert_failed(connection, 6)
    requeue = ("requeue", "--template", "ORDER", "--limit", "2", *CONFIRMED)

    first = run(*requeue)

    assert first.code == 0
    assert "--limit left 4 messages unchanged." in first.out
    assert run(*requeue, "--json").json["remaining"] == 2
    assert run(*requeue).out == "2 messages requeued.\n"
    assert run("cancel", *map(str, ids), "--limit", "2", *CONFIRMED).code == 2


def test_match_that_escapes_the_action_is_a_failure(
    run: InProcessRunner, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    escaped, _ = insert_failed(connection, 2)

    def requeue_during_prompt(_question: str) -> None:
        actions.apply_action(connection, actions.REQUEUE, escaped, by="jo", reason="r")

    monkeypatch.setattr(action_commands, "confirm", requeue_during_prompt)

    result = run("discard", "--template", "ORDER", "--reason", "r", "--json")

    assert result.code == 1
    assert [each["id"] for each in result.json["refused"]] == [str(escaped)]


def test_match_that_someone_else_requeued_is_not_a_failure(
    run: InProcessRunner, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    requeued, _ = insert_failed(connection, 2)

    def requeue_during_prompt(_question: str) -> None:
        actions.apply_action(connection, actions.REQUEUE, requeued, by="jo", reason="r")

    monkeypatch.setattr(action_commands, "confirm", requeue_during_prompt)

    result = run("requeue", "--template", "ORDER", "--reason", "r")

    assert result.code == 0
    assert "1 message changed in the meantime" in result.out
    assert count_by_status(connection, "PENDING") == 2


def test_last_value_of_a_repeated_option_is_used(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 3, tags=["a"])
    wrapper_defaults = ("--by", "cron", "--limit", "1")

    result = run("cancel", *wrapper_defaults, "--tag", "a", "--by=jo", "--limit", "2", *CONFIRMED)

    assert result.code == 0
    assert count_by_status(connection, "PENDING") == 1
    assert connection.execute("SELECT DISTINCT done_by FROM outbox_journal").fetchall() == [("jo",)]
    assert result.err.splitlines() == [
        "outbox-mail: --by was given 2 times. Only the last value is used",
        "outbox-mail: --limit was given 2 times. Only the last value is used",
    ]


def test_list_uses_the_last_value_of_a_repeated_filter(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, tags=["a"])
    insert_emails(connection, 2, tags=["b"])

    listed = run("list", "--tag", "a", "--tag", "b", "--json")

    assert len(listed.json["messages"]) == 2
    assert "--tag was given 2 times" in listed.err


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("requeue", "--template"),
        ("requeue", "--provider"),
        ("discard", "--error-code"),
        ("erase", "--entity"),
        ("person a@example.com --erase", "--entity"),
        ("events skip", "--destination"),
        ("events replay erp", "--type"),
        ("events ids clear erp", "--entity"),
        ("suppressions remove", "--search"),
        ("suppressions remove", "--kind"),
        ("suppressions remove", "--source"),
    ],
)
def test_bulk_change_refuses_a_repeated_filter(run: InProcessRunner, command: str, option: str) -> None:
    refused = run(*command.split(), option, "a", f"{option}=b", *CONFIRMED)

    assert refused.code == 2
    assert f"{option}: was given 2 times" in refused.err


@pytest.mark.parametrize("command", [("resend", "0" * 32, "--reason", "r"), ("send-test", "HELLO")])
def test_repeated_recipient_is_refused(run: InProcessRunner, command: tuple[str, ...]) -> None:
    refused = run(*command, "--to", "a@example.com", "--to", "b@example.com")

    assert refused.code == 2
    assert "--to: was given 2 times" in refused.err


def test_cancel_refuses_two_tags_but_combines_addresses(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, to=["a@example.com"], tags=["a"])
    insert_emails(connection, 1, to=["b@example.com"], tags=["b"])

    refused = run("cancel", "--tag", "a", "--tag", "b", *CONFIRMED)
    combined = run("cancel", "--to", "a@example.com", "--to", "b@example.com", "--reason", "--reason", "-y", "--yes")

    assert refused.code == 2
    assert combined.out == "2 messages cancelled.\n"


@pytest.mark.parametrize("options", [("--dry-run",), CONFIRMED])
def test_cancel_by_address_reports_emails_to_other_people(
    run: InProcessRunner, connection: Connection, options: tuple[str, ...]
) -> None:
    insert_emails(connection, 1, to=["Ayşe <Ayse@example.com>"], cc=["can@example.com"])
    insert_emails(connection, 2, to=["can@example.com"], bcc=["ayse@example.com"])

    own = run("cancel", "--to", "ayse@example.com", "--limit", "1", "--dry-run")
    result = run("cancel", "--to", "ayse@example.com", *options)

    assert own.err == ""
    assert "--to also matches 2 messages to other people" in result.err


def test_pause_in_the_wrong_case_is_refused_unless_forced(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, template="NEWSLETTER")
    pause = ("pause", "template", "newsletter", "--reason", "r")

    refused = run(*pause)

    assert refused.code == 2
    assert "Did you mean NEWSLETTER?" in refused.err
    assert connection.execute("SELECT FROM outbox_holds").rowcount == 0
    assert run(*pause, "--force").code == 0
    assert run(*pause, "--change").code == 0
    assert run("pause", "template", "NOT_DEPLOYED_YET", "--reason", "r").code == 0


def test_new_template_with_a_similar_name_can_be_paused(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, template="REMINDER_DE")

    paused = run("pause", "template", "REMINDER_FR", "--reason", "r")

    assert paused.code == 0
    assert "Did you mean REMINDER_DE?" in paused.err
    assert connection.execute("SELECT FROM outbox_holds").rowcount == 1


def test_filter_with_a_similar_name_matches_nothing(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, tags=["newsletter-de"])

    result = run("cancel", "--tag", "newsletter-fr", *CONFIRMED)

    assert result.code == 0
    assert "Did you mean newsletter-de?" in result.err
    assert count_by_status(connection, "PENDING") == 1


def test_filter_in_the_wrong_case_is_refused_unless_forced(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, tags=["sale"], entity_type="order", entity_id="42")

    refused = run("cancel", "--tag", "Sale", *CONFIRMED)

    assert refused.code == 2
    assert "Did you mean sale?" in refused.err
    assert run("cancel", "--tag", "Sale", "--force", *CONFIRMED).code == 0
    assert run("cancel", "--entity", "Order:42", *CONFIRMED).code == 2
    assert run("erase", "--entity", "Order:42", *CONFIRMED).code == 2
    assert count_by_status(connection, "PENDING") == 1


def test_name_check_knows_old_pending_messages(
    run: InProcessRunner, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attribute_values, "_RECENT_MESSAGES", 0)
    insert_emails(connection, 1, tags=["spring-sale"])

    paused = run("pause", "tag", "Spring-Sale", "--reason", "r")

    assert paused.code == 2
    assert "Did you mean spring-sale?" in paused.err
    assert run("cancel", "--tag", "Spring-Sale", *CONFIRMED).code == 2


def test_name_of_a_pending_message_is_accepted_although_no_sample_has_it(
    run: InProcessRunner, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(close_matches, "list_recent_attribute_values", lambda *_: ["Spring-Sale"])
    monkeypatch.setattr(attribute_values, "_PENDING_MESSAGES_PER_INDEX", 0)
    insert_emails(connection, 1, tags=["spring-sale"])

    paused = run("pause", "tag", "spring-sale", "--reason", "r")

    assert paused.code == 0
    assert paused.err == ""


@pytest.mark.parametrize(
    "command",
    [
        ("pause", "type", "order.*", "--reason", "r", "--force"),
        ("cancel", "--type", "order.*", *CONFIRMED),
        ("list", "--type", "order.*"),
    ],
)
def test_pattern_is_refused_where_a_type_is_matched_literally(run: InProcessRunner, command: tuple[str, ...]) -> None:
    refused = run("events", *command)

    assert refused.code == 2
    assert "cannot be a pattern" in refused.err


def test_identical_repeat_is_accepted(run: InProcessRunner, connection: Connection) -> None:
    insert_emails(connection, 1, tags=["a"])

    assert run("cancel", "--tag", "a", "--tag=a", *CONFIRMED).out == "1 message cancelled.\n"


@pytest.mark.parametrize("typo", ["bob@exmaple.com", "bo@example.com", "bobb@example.com", "rob@example.com", "bob"])
def test_removal_warns_about_a_mistyped_address(run: InProcessRunner, typo: str) -> None:
    run("suppressions", "add", "ada@example.com", "bob@example.com")

    done = run("suppressions", "remove", "ada@example.com", typo, "--json")

    assert done.code == 0
    assert done.json == {"removed": 1, "not_suppressed": 1}
    assert f"{typo} is not on the list" in done.err
    assert ("Did you mean bob@example.com?" in done.err) == ("@" in typo)


def test_address_that_was_never_suppressed_is_only_named(run: InProcessRunner) -> None:
    run("suppressions", "add", "ada@example.com", "bob@example.com")

    done = run("suppressions", "remove", "ada@example.com", "carol@example.com")

    assert done.code == 0
    assert done.err == "outbox-mail: carol@example.com is not on the list\n"


@pytest.mark.parametrize(
    "command",
    [
        ("list", "--since", "1h", "--until", "2h"),
        ("list", "--since", "2026-07-01", "--until", "2026-07-01"),
        ("list", "--sent-since", "1h", "--sent-until", "2020-01-01"),
        ("list", "--failed-since", "2999-01-01", "--failed-until", "1h"),
        ("events", "list", "--since", "1h", "--until", "2h"),
        ("cancel", "--since", "1h", "--until", "2h", *CONFIRMED),
    ],
)
def test_empty_time_range_matches_nothing(
    run: InProcessRunner, connection: Connection, command: tuple[str, ...]
) -> None:
    insert_emails(connection, 1)
    connection.execute("UPDATE email_messages SET created_at = now() - interval '90 minutes'")

    result = run(*command)

    assert result.code == 0
    assert result.out in {"No message matches.\n", "0 messages cancelled.\n"}
    assert "until is not later than --" in result.err
