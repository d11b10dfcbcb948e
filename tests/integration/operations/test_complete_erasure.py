"""Erasure leaves no trace of an address in a dump of the database, through the CLI or the console."""

from __future__ import annotations

import io
import json
import re
import subprocess
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import emit, enqueue
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.operations.privacy.mentions import FEEDBACK_COLUMNS, IMMUTABLE_COLUMNS, SEARCHED_COLUMNS
from outbox_mail.outbox import audit_log
from outbox_mail.testing.command import CommandRunner
from tests.integration.console.conftest import Browser, browse  # noqa: F401 - a fixture
from tests.logins import build_role_url

Connection = psycopg.Connection[Any]
ADA = "ada@lovelace.example"

# Columns whose values come from the service or its configuration, never from a message or a person's request.
_MESSAGE_STATE = "status error_code staging provider failure_history"
_HOLD_STATE = "scope kind error_class error_code repeats held_by"
_FREE_OF_PERSONAL_DATA = {
    "email_messages": f"{_MESSAGE_STATE} template locale",
    "email_attempts": "error_class error_code provider",
    "email_feedback": "provider event_key kind",
    "email_suppressions": "reason source",
    "outbox_event_deliveries": f"{_MESSAGE_STATE} destination type entity_type tags idempotency_key",
    "outbox_event_attempts": "error_class error_code provider",
    "outbox_events": "type entity_type",
    "outbox_event_entities": "entity_type",
    "outbox_event_remote_ids": "entity_type destination url_hash",
    "outbox_event_routes": "destination fingerprint events after_failure maintenance",
    "outbox_holds": _HOLD_STATE,
    "outbox_event_holds": _HOLD_STATE,
    "outbox_journal": "channel action done_by",
    "outbox_minutes": "channel provider",
    "outbox_oauth_tokens": "id ciphertext",
    "outbox_processes": "name kind host doing details",
    "outbox_provider_records": "channel provider state",
    "outbox_relay_state": "broker_mark",
    "outbox_alembic_version": "version_num",
    "outbox_inbox": "consumer source event_id",
    "email_files_to_remove": "error_code",
    "email_template_versions": "name content_hash created_by",
    "email_template_activations": "name activated_by",
    "email_template_files": "name path content",
    "email_template_retention": "template place",
    "email_sent_templates": "template default_locale made_by files",
    "email_sent_template_files": "content_hash content",
}
_VALUES = {"text": f"ref:{ADA.title()}", "_text": [f"Ada <{ADA}>"], "json": json.dumps({"note": f"Write to\n{ADA}."})}


@pytest.fixture
def run(database_url: str) -> CommandRunner:
    url = build_role_url("console", database_url)
    return CommandRunner(OUTBOX_MAIL_DATABASE_URL=url, USER="ayse")


def _list_text_columns(connection: Connection) -> dict[tuple[str, str], str]:
    rows = connection.execute(
        """SELECT table_name, column_name, udt_name FROM information_schema.columns WHERE table_schema = 'public'
            AND udt_name !~ '^_?(uuid|int[248]|float8|bool|timestamptz)$'"""
    )
    return {(table, column): type_ for table, column, type_ in rows}


def _dump(connection: Connection, database_url: str) -> str:
    [(folder,)] = connection.execute("SELECT setting FROM pg_config WHERE name = 'BINDIR'")
    command = [str(Path(folder) / "pg_dump"), "--data-only", database_url]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.lower()


def _insert_sent_email(connection: Connection, **options: Any) -> UUID:
    defaults = {"template": "ORDER", "to": "shop@example.com", "ordering_key": "key", "entity": ("order", "1")}
    with connection.transaction():
        id_ = enqueue(connection, **defaults | options)
    connection.execute("UPDATE email_messages SET status = 'SENT', claims = 1, sent_at = now() WHERE id = %s", [id_])
    return id_


def _insert_event(connection: Connection, entity_id: str, status: str = "SENT") -> tuple[UUID, UUID]:
    with connection.transaction():
        event = emit(connection, type="customer.changed", entity=("customer", entity_id), data={"name": "Someone"})
    connection.execute("UPDATE outbox_events SET routed_at = now() WHERE id = %s", [event])
    [(delivery,)] = connection.execute(
        """INSERT INTO outbox_event_deliveries
                (event_id, destination, type, entity_type, entity_id, ordering_key, ordering_seq, status, sent_at)
            VALUES (%(event)s, 'erp', 'customer.changed', 'customer', %(id)s::text, 'erp:customer:' || %(id)s::text, 1,
                %(status)s::text, CASE WHEN %(status)s::text = 'SENT' THEN now() END) RETURNING id""",
        {"event": event, "id": entity_id, "status": status},
    )
    return event, delivery


def _plant_feedback(connection: Connection, table: str, column: str) -> None:
    if table == "email_suppressions":
        connection.execute("INSERT INTO email_suppressions VALUES (%s, 'complaint', 'ses')", [ADA])
        return
    connection.execute(
        """INSERT INTO email_feedback (provider, event_key, recipient, kind)
            VALUES ('ses', %s, 'shop@example.com', 'hard_bounce')""",
        [column],
    )
    connection.execute(f"UPDATE email_feedback SET {column} = %s WHERE event_key = %s", [_VALUES["text"], column])


def _plant(connection: Connection, table: str, column: str, type_: str) -> None:
    """Store the address in one column of a new row, so that no other column can lead erasure to that row."""
    value = _VALUES.get(type_.removesuffix("b"))
    if column == "attachments":
        value = json.dumps([{"filename": f"{ADA} invoice.pdf", "storage_ref": "file:///invoices/1.pdf"}])
    if column == "idempotency_key":
        value = f"{table}:{ADA}"
    unique, live = f"{table}.{column}", table.removesuffix("_archive")
    if table.endswith("holds"):
        target, reason = (value, "Paused") if column == "value" else ("key", value)
        statement = f"INSERT INTO {table} (scope, value, reason, held_by) VALUES ('ordering_key', %s, %s, 'ayse')"
        connection.execute(statement, [target, reason])
    elif table == "email_search":
        connection.execute(
            "INSERT INTO email_search VALUES (gen_random_uuid(), now(), array_to_tsvector(%s::text[]))", [[ADA]]
        )
    elif table == "outbox_event_entities":
        connection.execute("INSERT INTO outbox_event_entities VALUES ('user', %s, 1)", [value])
    elif table == "outbox_event_remote_ids":
        ids = (value, "7") if column == "entity_id" else ("7", value)
        connection.execute("INSERT INTO outbox_event_remote_ids VALUES ('account', %s, 'erp', %s, 1)", ids)
    else:
        if table.startswith("email"):
            id_ = _insert_sent_email(connection)
        else:
            event, delivery = _insert_event(connection, unique)
            id_ = event if table == "outbox_events" else delivery
        if table.endswith("attempts"):
            connection.execute(
                f"""INSERT INTO {table} (message_id, claim, error_class, error_code, {column})
                    VALUES (%s, 1, 'transient', 'refused', %s)""",
                [id_, value],
            )
            return
        connection.execute(f'UPDATE {live} SET "{column}" = %s WHERE id = %s', [value, id_])
        if live != table:
            connection.execute(
                f"""WITH moved AS (DELETE FROM {live} WHERE id = %s RETURNING *) INSERT INTO {table}
                    SELECT r.* FROM moved m,
                        jsonb_populate_record(NULL::{table}, to_jsonb(m) || '{{"archived_at": "2026-01-01"}}') r""",
                [id_],
            )


def test_every_text_column_is_searched_or_declared_free_of_personal_data(connection: Connection) -> None:
    searched = {**SEARCHED_COLUMNS, **IMMUTABLE_COLUMNS}

    assert [
        (table, column)
        for table, column in _list_text_columns(connection)
        if column not in searched.get(table, ())
        and column not in _FREE_OF_PERSONAL_DATA.get(table.removesuffix("_archive"), "").split()
    ] == []


@pytest.mark.parametrize("interface", ["cli", "console"])
def test_dump_has_no_trace_after_erasure(
    interface: str,
    connection: Connection,
    database_url: str,
    run: CommandRunner,
    browse: Callable[..., Browser],  # noqa: F811
) -> None:
    types = _list_text_columns(connection)
    planted = {(table, column) for table, columns in SEARCHED_COLUMNS.items() for column in columns}
    for table, column in sorted(planted):
        if table in FEEDBACK_COLUMNS:
            _plant_feedback(connection, table, column)
        else:
            _plant(connection, table, column, types[table, column])
    _insert_event(connection, ADA)
    audit_log.add_entry(connection, MAIL, "cancel", by="ayse", reason=f"{ADA} asked", about={"note": [ADA]})
    others = {_insert_sent_email(connection, to=to) for to in (f"n{ADA}", f"mary-{ADA}", f"{ADA}.org")}
    other_event, _ = _insert_event(connection, f"n{ADA}")
    update_search_index(connection)
    # The indexer has removed the entry that has no message.
    _plant(connection, "email_search", "words", "tsvector")
    before = _dump(connection, database_url)

    exported = run("person", ADA, "--json").json
    preview = run("person", ADA, "--erase", "--dry-run", "--json").json
    assert {(each["table"], column) for each in exported["mentions"] for column in each["columns"]} == planted
    assert _dump(connection, database_url).count(ADA) == before.count(ADA)
    if interface == "cli":
        done = run("person", ADA, "--erase", "--yes", "--json", "--reason", f"Request from {ADA}")
        assert done.code == 0, done.out + done.err
        assert done.json["messages"] == preview["messages"]
        assert done.json["events"] == preview["events"]
    else:
        console = browse()
        found = console.submit("/person", "/person", to=ADA)
        assert f"<dd>{preview['messages']}</dd>" in found.text
        erased = console.submit("/person", f"/person/erase?{found.url.query.decode()}", reason=f"Request from {ADA}")
        assert f"Erased: {preview['messages']} messages" in erased.text
        assert "redact" in console.get("/journal").text

    after = _dump(connection, database_url)
    after = after.replace(f"\\n{ADA}", ADA)
    assert re.findall(rf".*(?<![n-]){re.escape(ADA)}(?!\.org).*", after) == []
    assert {id_ for (id_,) in connection.execute("SELECT id FROM email_messages")} > others
    assert (other_event,) in connection.execute("SELECT id FROM outbox_events WHERE data IS NOT NULL").fetchall()
    # Only the emails with the address in to, cc or bcc, in the outbox and in the archive, are deleted.
    assert preview["messages"] == 6
    assert run("person", ADA).code == 1


def test_other_peoples_records_lose_only_the_address(
    connection: Connection, run: CommandRunner, tmp_path: Path
) -> None:
    _insert_sent_email(connection, to=ADA)
    other = _insert_sent_email(connection, reply_to=ADA, parameters={"order": 42, "note": f"Ask {ADA} today"})
    with connection.transaction():
        pending = enqueue(connection, template="ORDER", to="shop@example.com", reply_to=ADA)
    event, _ = _insert_event(connection, "7")
    connection.execute("UPDATE outbox_events SET data = %s", [json.dumps({"total": 5, "referrer": ADA})])
    log = {"OUTBOX_MAIL_ERASURE_LIST": str(tmp_path / "erased.jsonl")}

    assert "today" not in run("person", ADA, "--json").out
    preview = run("person", ADA, "--erase", "--dry-run", "--json").json
    done = run("person", ADA, "--erase", "--yes", "--json", **log)

    emails = {id_: row for id_, *row in connection.execute("SELECT id, reply_to::text, parameters FROM email_messages")}
    assert set(emails) == {other, pending}
    replacement = f"{done.json['number'][:8]}@erased.invalid"
    assert emails[other][1] == {"order": 42, "note": f"Ask {replacement} today"}
    assert replacement in emails[other][0]
    assert ADA in emails[pending][0]
    events = connection.execute("SELECT id, data FROM outbox_events").fetchall()
    assert events == [(event, {"total": 5, "referrer": replacement})]
    for counts in (preview, done.json):
        assert [counts[key] for key in ("messages", "events", "messages_redacted", "events_redacted")] == [1, 0, 1, 1]
    assert done.code == 1
    assert done.json["remaining"] == {"email_messages": 1}
    assert {"number", "erased_at", "left", "events_left", "files_left"} < set(done.json)
    assert "person ADDRESS" not in run("erase", "--again", "--yes", **log).err

    # A backup from before the erasure has the address, but not the audit log entries.
    connection.execute("UPDATE email_messages SET parameters = %s WHERE id = %s", [json.dumps({"note": ADA}), other])
    connection.execute("DELETE FROM outbox_journal")

    assert "person ADDRESS --erase" in run("erase", "--again", "--yes", **log).err
    assert connection.execute("SELECT FROM email_messages WHERE id = %s", [other]).rowcount == 1


def test_escape_sequence_is_not_part_of_an_address(connection: Connection, run: CommandRunner) -> None:
    _insert_sent_email(connection, parameters={"note": f"Write to\n{ADA}"})

    assert run("person", f"n{ADA}", "--erase", "--yes").code == 1
    assert connection.execute("SELECT parameters FROM email_messages").fetchall() == [({"note": f"Write to\n{ADA}"},)]


def test_what_cannot_be_erased_is_reported(connection: Connection, database_url: str, run: CommandRunner) -> None:
    _insert_event(connection, ADA, "PENDING")
    connection.execute("INSERT INTO outbox_journal VALUES (DEFAULT, now(), 'mail', 'cancel', 'ayse', %s)", [ADA])

    preview = run("person", ADA, "--erase", "--dry-run", "--json").json
    done = run("person", ADA, "--erase", "--yes", "--json")

    assert preview["events"] == 0
    assert preview["events_left"] == 1
    assert done.code == 1
    assert done.json["events_left"] == 1
    assert done.json["remaining"]["outbox_journal"] == 1
    assert connection.execute("SELECT entity_id, data IS NULL FROM outbox_events").fetchall() == [(ADA, False)]

    connection.execute("UPDATE outbox_event_deliveries SET status = 'SENT', sent_at = now()")
    as_owner = run("person", ADA, "--erase", "--yes", OUTBOX_MAIL_DATABASE_URL=database_url)

    assert as_owner.code == 0, as_owner.err
    assert ADA not in _dump(connection, database_url)


def test_console_and_cli_export_the_same_data(
    connection: Connection,
    root: Path,
    run: CommandRunner,
    browse: Callable[..., Browser],  # noqa: F811
) -> None:
    _insert_sent_email(connection, to=ADA, template="ORDER_CONFIRMED", parameters={"order": 42})
    _insert_sent_email(connection, reply_to=ADA, parameters={"private": "for the shop"})
    console = browse()
    search = console.submit("/person", "/person", to=ADA).url.query.decode()

    from_cli = run(
        "person",
        ADA,
        "--json",
        OUTBOX_MAIL_PROVIDER_URL="console:",
        OUTBOX_MAIL_TEMPLATES=f"{root}/examples/shop/templates,database:",
    ).json
    from_console = console.get(f"/person/data.json?{search}").json()
    archive = zipfile.ZipFile(io.BytesIO(console.get(f"/person/data.zip?{search}").content))

    assert from_console | {"made_at": None} == from_cli | {"made_at": None}
    assert [message["parameters"] for message in from_console["messages"]] == [{"order": 42}]
    assert archive.namelist() == ["person.json", "person.txt"]
    assert "reply_to" in archive.read("person.txt").decode()
    assert console.get("/person/data.json").status_code == 400
    assert console.get("/person?template=ORDER").status_code == 200
