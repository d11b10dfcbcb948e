"""Bulk actions, holds and the audit log on the command line."""

import csv
import io
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import psycopg
import pytest
import time_machine

from outbox_mail.cli.app import app
from outbox_mail.outbox.db import connections
from outbox_mail.outbox.db.connections import TimeoutConnection
from tests.support.commands import InProcessRunner
from tests.support.stored_emails import count_by_status, insert_failed

Connection = psycopg.Connection[Any]


@pytest.mark.quick
def test_dry_run_reports_without_changes(run: InProcessRunner, connection: Connection) -> None:
    oldest = insert_failed(connection, 3)[0]
    insert_failed(connection, 2, code="smtp_550")
    insert_failed(connection, 1, template="OTHER")
    wanted = ("requeue", "--template", "ORDER", "--dry-run")

    told = run(*wanted, "--json").json
    shown = run(*wanted, "--limit", "2").out

    assert told["found"] == 5
    assert told["matching"] == 5
    assert [(one["error_code"], one["messages"]) for one in told["groups"]] == [
        ("parameter_missing", 3),
        ("smtp_550", 2),
    ]
    assert told["groups"][0]["example"] == str(oldest)
    assert "This would requeue 2 messages, the oldest of 5. Nothing was changed." in shown
    assert str(oldest) in shown
    assert run("requeue", str(oldest), str(uuid4()), "--dry-run", "--json").json["found"] == 1
    assert run("requeue", str(oldest)).code == 2
    assert count_by_status(connection, "FAILED") == 6
    assert run("history").out == "No audit log entry matches.\n"


def test_time_filter_excludes_earlier_failures(run: InProcessRunner, connection: Connection) -> None:
    older, newer = insert_failed(connection, 2)
    connection.execute("UPDATE email_messages SET failed_at = now() - interval '3 hours' WHERE id = %s", [older])

    done = run("requeue", "--failed-since", "2h", "--reason", "fixed", "--yes", "--json").json

    assert done["done"] == [str(newer)]


def test_audit_log_outlives_cancelled_email(run: InProcessRunner, connection: Connection) -> None:
    [id_] = insert_failed(connection, 1)
    run("discard", str(id_), "--reason", "sent by hand")
    assert "sent by hand" in run("show", str(id_)).out
    assert run("erase", str(id_), "--by", "fatma", "--reason", "request 12").code == 0

    gone = run("show", str(id_))
    told = run("show", str(id_), "--json")

    assert gone.code == told.code == 1
    assert "there is no message" in gone.err
    assert "sent by hand" in gone.out
    assert [(one["action"], one["done_by"], one["reason"]) for one in told.json["journal"]] == [
        ("erase", "fatma", "request 12"),
        ("discard", "ayse", "sent by hand"),
    ]
    assert run("show", str(uuid4())).out == ""
    assert "request 12" in run("history", "--message", str(id_), "--by", "fatma", "--since", "1h").out


def test_audit_log_exports_csv_and_json(run: InProcessRunner) -> None:
    for reason in ("wrong price, again", 'a "quote"', '=HYPERLINK("x")'):
        run("events", "pause", "all", "--reason", reason)
        run("events", "resume", "all")

    table = run("history", "--export", "csv").out
    rows = list(csv.DictReader(io.StringIO(table.removeprefix("\ufeff"))))
    lines = [json.loads(line) for line in run("history", "--export", "jsonl").out.splitlines()]

    # Excel needs the BOM to detect UTF-8, and treats text that starts with "=" as a formula.
    assert table.startswith("\ufeff")
    assert [row["reason"] for row in rows] == ["", '\'=HYPERLINK("x")', "", 'a "quote"', "", "wrong price, again"]
    assert [line["reason"] for line in lines] == ["", '=HYPERLINK("x")', "", 'a "quote"', "", "wrong price, again"]
    assert json.loads(rows[1]["about"]) == lines[1]["about"] == {"scope": "all", "value": ""}


def test_audit_log_csv_has_no_formulas_when_split_at_semicolons(run: InProcessRunner) -> None:
    """Excel splits at semicolons in the locales that write a decimal comma."""
    run("pause", "template", "a;=1+1;b", "--reason", 'x;=2+2;"+3\n@SUM(1); fine', "--by", "y;-4")

    table = run("history", "--export", "csv").out.removeprefix("\ufeff")

    cells = [cell for row in csv.reader(io.StringIO(table), delimiter=";") for cell in row]
    assert [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))] == []
    (row,) = csv.DictReader(io.StringIO(table))
    assert json.loads(row["about"])["value"] == "a;=1+1;b"
    assert row["reason"].endswith("; fine")


def test_pausing_unknown_target_warns_and_creates_hold(
    run: InProcessRunner, connection: Connection, tmp_path: Path
) -> None:
    (tmp_path / "ORDER_CONFIRMED").mkdir()
    (tmp_path / "ORDER_CONFIRMED/subject.txt").write_text("Order")
    settings = {"OUTBOX_MAIL_TEMPLATES": str(tmp_path), "OUTBOX_MAIL_PROVIDER_URL": "smtp://mail.example.com"}
    insert_failed(connection, 1, template="ELSEWHERE")

    def pause_and_get_output(scope: str, value: str) -> str:
        return run("pause", scope, value, "--reason", "r", **settings).err

    assert pause_and_get_output("template", "ORDER_CONFIRMED") == ""
    assert pause_and_get_output("provider", "smtp") == ""
    assert pause_and_get_output("template", "ELSEWHERE") == ""
    assert "does not match any known name. Did you mean ORDER_CONFIRMED?" in pause_and_get_output(
        "template", "ORDER_CONFRIMED"
    )
    assert "Available: smtp" in pause_and_get_output("provider", "xxxx")
    assert len(run("status", "--json").json["holds"]) == 5
    refused = run("resume", "template", "ORDER_CONFIRM")
    assert refused.code == 1
    assert "template 'ORDER_CONFIRMED'" in refused.err


@pytest.mark.parametrize(
    "command", [("list",), ("requeue", "--force", "--dry-run"), ("cancel", "--force", "--reason", "r")]
)
def test_unknown_filter_value_is_reported(
    run: InProcessRunner, connection: Connection, command: tuple[str, ...]
) -> None:
    insert_failed(connection, 1, template="ORDER_SHIPPED")

    told = run(*command, "--template", "order_shiped", "--json")

    assert told.code == 0
    assert told.json.get("found", 0) == 0
    assert told.err == (
        "outbox-mail: template 'order_shiped' does not match any known name. Did you mean ORDER_SHIPPED?\n"
    )
    # This name is valid but matches no message.
    assert run(*command, "--template", "ORDER_SHIPPED", "--until", "1d").err == ""


def test_a_hold_is_changed_in_place(run: InProcessRunner) -> None:
    first = run("pause", "all", "--reason", "r", "--until", "1h", "--json").json
    assert "--change" in run("pause", "all", "--reason", "r2").err

    changed = run("pause", "all", "--change", "--reason", "r2", "--json").json

    assert changed["id"] == first["id"]
    assert changed["reason"] == "r2"
    assert changed["until"] == first["until"]
    assert run("pause", "tag", "x", "--change", "--reason", "r2").code == 1

    planned = run("pause", "tag", "x", "--from", "1d", "--until", "2h", "--reason", "r", "--json").json
    ends = (datetime.fromisoformat(planned["until"]) + timedelta(minutes=30)).astimezone(UTC)
    later = run("pause", "tag", "x", "--change", "--until", f"{ends:%H:%M}", "--reason", "r", "--json", TZ="UTC").json
    assert datetime.fromisoformat(later["until"]) == ends.replace(second=0, microsecond=0)


def test_unknown_audit_filter_gets_a_suggestion(run: InProcessRunner) -> None:
    run("pause", "all", "--reason", "r")
    assert run("history", "--action", "paused").err == (
        "outbox-mail: no recent audit log entry matches 'paused'. Did you mean pause?\n"
    )
    assert "Available: ayse" in run("history", "--by", "jo", "--json").err
    assert run("history", "--action", "pause", "--by", "ayse").err == ""


def test_expired_pause_is_shown_as_ended(run: InProcessRunner, connection: Connection) -> None:
    run("pause", "all", "--until", "1h", "--reason", "r")
    assert "over" not in run("status").out
    connection.execute("UPDATE outbox_holds SET until = now()")
    assert ": over" in run("status", COLUMNS="200").out


def test_day_long_maintenance_reports_its_duration(run: InProcessRunner) -> None:
    # Resuming cancels a schedule only while none of its windows is active.
    day = datetime.now(UTC) + timedelta(days=3)
    slip = run("pause", "all", "--repeat", f"{day:%a} 23:00-22:00 Europe/Istanbul", "--reason", "r")
    assert f"Each window lasts 23 h, until {day + timedelta(days=1):%a} 22:00." in slip.out
    run("resume", "all")
    short = run("pause", "all", "--repeat", "Sun 22:00-23:00 UTC", "--reason", "r")
    assert short.code == 0
    assert "lasts" not in short.out


def test_scheduled_holds_are_listed_and_cancelled_individually(run: InProcessRunner) -> None:
    erp = ("destination", "erp")
    for day in ("24", "25", "26"):
        run("pause", *erp, "--from", f"2199-12-{day} 22:00", "--until", "1h", "--reason", "new disks")
    shown = run("events", "status").out
    assert "planned" in shown
    assert "held" not in shown

    one = run("resume", *erp, "--from", "2199-12-25 22:00")
    others = run("resume", *erp)

    assert one.out == ("destination 'erp' was not held. Planned maintenance is cancelled: 2199-12-25 22:00:00 UTC.\n")
    assert "cancelled: 2199-12-24 22:00:00 UTC, 2199-12-26 22:00:00 UTC." in others.out
    latest, before = run("history", "--action", "resume", "--json").json["entries"]
    assert before["about"]["cancelled"] == ["2199-12-25T22:00:00+00:00"]
    assert len(latest["about"]["cancelled"]) == 2
    assert latest["messages"] is None
    assert "cancelled before its start: 2199-12-25 22:00:00" in " ".join(run("history", COLUMNS="300").out.split())


@pytest.mark.parametrize(("zone", "name"), [("Europe/Istanbul", "+03 (UTC+03:00)"), ("UTC", "UTC")])
def test_time_of_day_means_next_local_occurrence(run: InProcessRunner, zone: str, name: str) -> None:
    typed = ("pause", "all", "--from", "22:00", "--until", "01:30:00", "--reason", "r")

    # The date is in the database's future, so none of the windows has begun.
    with time_machine.travel(datetime(2199, 12, 24, 12, tzinfo=UTC).timestamp()):
        shown = run(*typed, TZ=zone).out
        run("resume", "all")
        made = run(*typed, "--json", TZ=zone).json
        run("resume", "all")
        until_next_day = run(*typed[:5], "21:00", "--reason", "r", TZ=zone).out

    starts, ends = (datetime.fromisoformat(made[key]) for key in ("starts_at", "until"))
    assert ends - starts == timedelta(hours=3.5)
    assert starts == datetime(2199, 12, 24, 22, tzinfo=ZoneInfo(zone))
    assert f"{name}." in shown
    assert "next day" not in shown
    assert "21:00 is on the next day" in until_next_day
    dated = run("list", "--since", "2026-07-01 09:30", TZ=zone).err
    assert dated == (
        ""
        if zone == "UTC"
        else "outbox-mail: since: 2026-07-01 09:30 was interpreted as UTC. "
        'For local time, use "2026-07-01 09:30 +03:00"\n'
    )
    assert run("list", "--since", "2026-07-01 09:30 +03:00", TZ=zone).err == ""
    assert "not a valid time of day" in run("pause", "all", "--from", "25:00", "--reason", "r").err
    run("resume", "all")
    now = datetime.now(ZoneInfo(zone))
    open_now = ("--from", f"{now - timedelta(minutes=5):%H:%M}", "--until", f"{now + timedelta(hours=1):%H:%M}")
    assert "To pause now, omit --from" in run("pause", "all", *open_now, "--reason", "r", TZ=zone).out


@pytest.mark.parametrize(
    "command",
    ["requeue ID --reason x", "erase ID", "pause all --reason x", "resume all", "person a@example.com --erase"],
)
def test_command_times_out_on_unresponsive_database(
    connection: Connection, database_url: str, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", database_url)
    monkeypatch.setattr(TimeoutConnection, "response_timeout_seconds", 0.3)
    monkeypatch.setattr(connections, "_HOUR_SECONDS", 0.3)
    with connection.transaction():
        # To the client, a blocked query looks the same as a hung server.
        connection.execute("LOCK email_messages, outbox_holds")
        with pytest.raises(psycopg.OperationalError, match="no response within"):
            app(command.replace("ID", str(uuid4())).split(), standalone_mode=False)
