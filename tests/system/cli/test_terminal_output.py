"""Tables in a real terminal of each common width."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import psycopg
from rich.cells import cell_len

from outbox_mail.testing.command import CommandRunner
from tests.integration.cli.stored_emails import CJK, LONG_ADDRESS
from tests.support.event_routes import configure, set_workers
from tests.support.failed_events import insert_failed_delivery, insert_failed_order_event
from tests.support.terminals import read_screen

Connection = psycopg.Connection[Any]

WIDTHS = (80, 100, 140, 200)


def read_rows(run: CommandRunner, *arguments: str, width: int) -> list[str]:
    """Return the lines of a table's body, after checking that no line is wider than the terminal."""
    lines = read_screen(run, *arguments, width=width)
    assert max(map(cell_len, lines)) <= width
    assert set(lines[1]) == {"─"}, "\n".join(lines)
    return [line for line in lines[2:] if not line.startswith("Hidden at this width: ")]


def test_list_has_one_line_for_each_email(run: CommandRunner, emails: dict[str, str]) -> None:
    for width in WIDTHS:
        rows = read_rows(run, "list", width=width)

        assert sorted(row.split()[0] for row in rows) == sorted(emails.values())
        shown = {state: row for state, id_ in emails.items() for row in rows if id_ in row}
        assert all(state in row.upper() for state, row in shown.items())
        assert "ayse@exam" in shown["SENT"]
        assert "ORDER_CON" in shown["SENT"]
        assert re.search(r" (now|\d+[sm]|sent 20\S+ \S+)( |$)", shown["SENT"])
        assert f"{LONG_ADDRESS} +1" in shown["BOUNCED"] or shown["BOUNCED"].count("…") == 1
        assert "a\\x1b[2J" in shown["WAITING"]


def test_narrow_list_of_failures_shows_their_cause(run: CommandRunner, emails: dict[str, str]) -> None:
    header, _, row, note = read_screen(run, "list", "--status", "failed", width=80)

    assert header.split()[:2] == ["id", "status"]
    assert "when" in header.split()
    assert "template_no" in row
    assert note.startswith("Hidden at this width: template, created (UTC)")


def test_events_list_has_one_line_for_each_delivery(run: CommandRunner, connection: Connection) -> None:
    ids = [str(insert_failed_order_event(connection)[1]), str(insert_failed_delivery(connection))]
    entity_id = "0190f5c2-8c1f-7000-8000-000000000042"
    connection.execute("UPDATE outbox_event_deliveries SET entity_id = %s WHERE id = %s", [entity_id, ids[0]])

    for width in WIDTHS:
        rows = read_rows(run, "events", "list", width=width)

        assert sorted(row.split()[0] for row in rows) == sorted(ids)
        assert all({"FAILED", "erp", "http_422"} <= set(row.split()) for row in rows)
        assert "order:...00000042" in "".join(rows) or f"order:{entity_id}" in "".join(rows)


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
