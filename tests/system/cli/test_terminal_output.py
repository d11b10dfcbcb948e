"""Tables in a real terminal of each common width."""

import re
from pathlib import Path
from typing import Any

import psycopg
from rich.cells import cell_len

from outbox_mail.mail.templates.names import PLAIN
from tests.support.command_runner import CommandRunner
from tests.support.emails import insert_email
from tests.support.event_routes import configure, set_workers
from tests.support.failed_events import insert_failed_delivery, insert_failed_order_event
from tests.support.logins import build_role_url
from tests.support.stored_emails import CJK, LONG_ADDRESS
from tests.support.terminals import read_screen

Connection = psycopg.Connection[Any]

WIDTHS = (80, 100, 140, 200)


def read_rows(run: CommandRunner, *arguments: str, width: int) -> list[str]:
    """Return the lines of a table's body, after checking that no line is wider than the terminal."""
    lines = read_screen(run, *arguments, width=width)
    assert max(map(cell_len, lines)) <= width
    [rule] = [number for number, line in enumerate(lines) if set(line) == {"─"}]
    return [line for line in lines[rule + 1 :] if not line.startswith("Hidden at this width: ")]


def read_messages(run: CommandRunner, *arguments: str, width: int) -> dict[str, str]:
    """Return the one or two lines of each listed message by its id, after checking that they fit the terminal."""
    lines = read_screen(run, *arguments, width=width)
    assert max(map(cell_len, lines)) <= width
    rows = re.findall(r"^([0-9a-f-]{36})  (.*(?:\n  .*)?)$(?!\n )", "\n".join(lines), re.MULTILINE)
    return dict(rows)


def test_list_shows_the_whole_id_of_each_email(run: CommandRunner, emails: dict[str, str]) -> None:
    for width in WIDTHS:
        rows = read_messages(run, "list", width=width)

        assert sorted(rows) == sorted(emails.values())
        shown = {state: rows[id_] for state, id_ in emails.items()}
        assert all(state in row.upper() for state, row in shown.items())
        assert "ayse@example.com" in shown["SENT"]
        assert "ORDER_CONFIRMED" in shown["SENT"]
        assert re.search(r" (now|\d+[sm]|sent 20\S+ \S+)(\s|$)", shown["SENT"])
        assert f"{LONG_ADDRESS} +1" in shown["BOUNCED"] or shown["BOUNCED"].count("…") == 1
        assert "a\\x1b[2J" in shown["WAITING"]


def test_narrow_list_shows_the_recipient_subject_and_date(run: CommandRunner, connection: Connection) -> None:
    subject, to = "Your invoice INV-2026-0042 is ready", "lea.muller@example-company.com"
    id_ = insert_email(connection, "SENT", to=[to], template=PLAIN, parameters={"subject": subject, "text": "Hi"})
    connection.execute("UPDATE email_messages SET sent_at = '2020-03-05 12:00+00'")

    first, second = read_messages(run, "list", width=80)[str(id_)].splitlines()

    assert "2020-03-05" in first
    assert second == f"  {to}  {subject}"


def test_list_masks_sensitive_values_in_subjects(database_url: str, connection: Connection, write, tmp_path) -> None:
    write("CODE", {"subject.txt": "Code {{ code }}", "body.txt": "Hi", "template.toml": 'sensitive = ["code"]'})
    id_ = insert_email(connection, "SENT", template="CODE", parameters={"code": "731904x"})
    run = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_TEMPLATES=str(tmp_path))

    row = read_messages(run, "list", width=80)[str(id_)]

    assert "  Code " in row
    assert "731904x" not in row


def test_role_that_cannot_read_parameters_gets_a_list_without_subjects(
    database_url: str, connection: Connection
) -> None:
    id_ = insert_email(connection, "SENT", template=PLAIN, parameters={"subject": "Welcome", "text": "Hi"})
    run = CommandRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("support", database_url))

    assert "Welcome" not in read_messages(run, "list", width=80)[str(id_)]


def test_narrow_list_of_failures_shows_their_cause(run: CommandRunner, emails: dict[str, str]) -> None:
    header, _, _, row, _, note = read_screen(run, "list", "--status", "failed", width=80)

    assert header.split()[:2] == ["id", "status"]
    assert "when" in header.split()
    assert "template_not_found" in row
    assert note == "Hidden at this width: created (UTC)"


def test_events_list_shows_the_whole_id_of_each_delivery(run: CommandRunner, connection: Connection) -> None:
    ids = [str(insert_failed_order_event(connection)[1]), str(insert_failed_delivery(connection))]
    entity_id = "0190f5c2-8c1f-7000-8000-000000000042"
    connection.execute("UPDATE outbox_event_deliveries SET entity_id = %s WHERE id = %s", [entity_id, ids[0]])

    for width in WIDTHS:
        rows = read_messages(run, "events", "list", width=width)

        assert sorted(rows) == sorted(ids)
        assert all({"FAILED", "order.placed", "erp", "http_422"} <= set(row.split()) for row in rows.values())
        assert "order:...00000042" in rows[ids[0]] or f"order:{entity_id}" in rows[ids[0]]


def test_replaced_event_does_not_read_as_a_failure(run: CommandRunner, connection: Connection) -> None:
    id_ = insert_failed_delivery(connection)
    connection.execute("UPDATE outbox_event_deliveries SET error_code = 'replaced'")

    row = read_messages(run, "events", "list", "--status", "replaced", width=80)[str(id_)]

    assert row.startswith("REPLACED  ")
    assert "replaced" not in row


def test_other_tables_fit_and_keep_their_ids_whole(
    run: CommandRunner, connection: Connection, emails: dict[str, str], hello: Path
) -> None:
    reason = f"{CJK[:60]} 🎉 because the template was wrong"
    insert_failed_order_event(connection)
    set_workers(connection, configure("erp", "order.*", "invoice.*"))
    connection.execute(
        """INSERT INTO outbox_event_remote_ids (entity_type, entity_id, destination, remote_id, seq)
            VALUES ('order', '42', 'erp', %s, 1)""",
        [emails["SENT"]],
    )
    for change in (
        ("suppressions", "add", LONG_ADDRESS),
        ("requeue", emails["FAILED"]),
        ("pause", "all"),
        ("templates", "push", str(hello)),
    ):
        assert run(*change, "--reason", reason).code == 0
    expected = {
        ("suppressions", "list"): LONG_ADDRESS,
        ("history",): emails["FAILED"],
        ("templates", "list"): "HELLO",
        ("events", "routes"): "worker@a:0",
        ("events", "ids", "list", "erp"): emails["SENT"],
    }

    for width in WIDTHS:
        for command, value in expected.items():
            assert value in "\n".join(read_rows(run, *command, width=width))


def test_status_keeps_destinations_and_pauses_in_tables(run: CommandRunner, connection: Connection) -> None:
    insert_failed_order_event(connection)
    set_workers(connection, configure("erp"))
    assert run("events", "pause", "destination", "erp", "--reason", f"upgrade of the ledger {CJK[:30]}").code == 0

    for width in WIDTHS:
        lines = read_screen(run, "events", "status", width=width)

        assert max(map(cell_len, lines)) <= width
        assert any(line.split()[:2] == ["erp", "paused:"] for line in lines)
        assert any(line.startswith("held") and line.endswith("reason") for line in lines)


def test_narrow_history_shows_the_operator_and_reason(run: CommandRunner, emails: dict[str, str]) -> None:
    assert run("requeue", emails["FAILED"], "--reason", "the template was fixed").code == 0

    screen = "\n".join(read_screen(run, "history", width=80))

    assert "the template was fixed" in screen
    assert "Hidden" not in screen


def test_narrow_template_history_shows_both_reasons(run: CommandRunner, hello: Path) -> None:
    assert run("templates", "push", str(hello), "--reason", "the first wording").code == 0
    (hello / "HELLO/subject.txt").write_text("Changed")
    assert run("templates", "push", str(hello), "--reason", "a shorter subject").code == 0
    assert run("templates", "activate", "HELLO", "1", "--reason", "customers complained").code == 0

    screen = "\n".join(read_screen(run, "templates", "history", "HELLO", width=80))

    assert "the first wording" in screen
    assert "customers complained" in screen
