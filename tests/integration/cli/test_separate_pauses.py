"""A pause of events and a pause of both channels never cut each other short."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from outbox_mail.accounts import pause_account
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.listing import list_holds
from tests.support.commands import InProcessRunner


@pytest.fixture
def run(database_url):
    """A function that runs a command with the given reason, and checks its exit code."""
    runner = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")

    def run(command, reason="done", code=0):
        result = runner(*command.split(), "--reason", reason)
        assert result.code == code, result
        return result

    return run


def list_reasons(connection, outbox):
    return [hold.reason for hold in list_holds(connection, outbox)]


def count_hours_left(connection):
    (hold,) = list_holds(connection, EVENTS)
    return hold.until and round((hold.until - datetime.now(UTC)) / timedelta(hours=1))


@pytest.mark.parametrize("target", ["all", "account acme"])
def test_resume_leaves_an_open_window_of_events(run, connection, target):
    run(f"events pause {target} --from 1h --until 3h", "erp")
    connection.execute("UPDATE outbox_event_holds SET starts_at = now()")
    run(f"pause {target}", "incident")

    assert json.loads(run(f"resume {target} --json").out)["still_held"] is True

    assert [list_reasons(connection, outbox) for outbox in (MAIL, EVENTS)] == [[], ["erp"]]
    assert f"outbox-mail events resume {target}" in " ".join(run(f"resume {target}", code=1).err.split())


def test_planned_window_of_events_is_neither_changed_nor_cancelled(run, connection):
    run("events pause all --from 1h --until 3h", "erp")
    run("resume all", code=1)
    run("pause all --change --until 10m", code=1)
    run("pause all --from 9h --until 1h", "move")

    run("pause all --change --until 2h", "longer")
    assert list_reasons(connection, EVENTS) == ["erp", "longer"]
    run("resume all")

    assert list_reasons(connection, EVENTS) == ["erp"]
    assert count_hours_left(connection) == 4


@pytest.mark.parametrize(("options", "hours"), [("", None), ("--until 5h", 5), ("--until 1h", 2)])
@pytest.mark.parametrize("order", [1, -1], ids=["events first", "events last"])
def test_events_stay_paused_until_the_later_end(run, connection, order, options, hours):
    for command, reason in [("events pause all --until 2h", "erp"), (f"pause all {options}", "incident")][::order]:
        run(command, reason)

    assert count_hours_left(connection) == hours
    run("resume all")
    assert list_reasons(connection, EVENTS) == ["erp"]


def test_longer_pause_of_both_channels_extends_that_of_events(run, connection):
    run("events pause all --until 2h", "erp")
    run("pause all --until 1h", "incident")
    run("pause all --until 9h", "again", code=1)
    assert count_hours_left(connection) == 2

    run("pause all --change --until 5h", "longer")

    assert count_hours_left(connection) == 5
    assert list_reasons(connection, EVENTS) == ["erp"]


def test_change_for_events_makes_the_pause_their_own(run, connection):
    run("pause all", "incident")
    run("events pause all --change --until 5h", "erp")

    run("resume all")

    assert list_reasons(connection, EVENTS) == ["erp"]


def test_application_does_not_take_over_a_pause_of_events(run, connection, database_url):
    run("events pause account acme --until 1h", "erp")

    pause_account("acme", reason="unpaid", database_url=database_url)

    assert count_hours_left(connection) is None
    run("resume account acme")
    assert list_reasons(connection, EVENTS) == ["erp"]


def test_full_pause_stops_urgent_events_after_a_change_to_a_partial_one(run, connection, database_url):
    pause_account("acme", reason="unpaid", allow_high_priority=True, database_url=database_url)
    run("events pause account acme --change", "still unpaid")

    pause_account("acme", reason="abuse", database_url=database_url)

    assert [hold.allow_high_priority for hold in list_holds(connection, EVENTS)] == [False]


def test_refusal_says_how_to_cancel_a_planned_window(run, connection):
    run("events pause all", "erp")
    run("pause all --from 2199-01-01 --until 1h", "move")

    assert "--from" in run("resume all", code=1).err
    run("resume all --from 2199-01-01")

    assert [list_reasons(connection, outbox) for outbox in (MAIL, EVENTS)] == [[], ["erp"]]
