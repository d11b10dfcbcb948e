"""Erasure searches every column for an address, and changes nothing else in other people's records."""

import io
import json
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg

from outbox_mail import enqueue
from outbox_mail.operations.privacy.mentions import IMMUTABLE_COLUMNS, SEARCHED_COLUMNS
from tests.support.commands import InProcessRunner
from tests.support.erasable_records import ADA, insert_event, insert_sent_email, list_text_columns, run
from tests.support.fixtures.console import Browser, browse  # noqa: F401 - a fixture

__all__ = ["run"]

Connection = psycopg.Connection[Any]

# Columns whose values come from the service or its configuration, never from a message or a person's request.
_MESSAGE_STATE = "status error_code staging provider failure_history"
_HOLD_STATE = "scope kind error_class error_code repeats held_by"
_FREE_OF_PERSONAL_DATA = {
    "email_messages": f"{_MESSAGE_STATE} template locale account category",
    "email_attempts": "error_class error_code provider",
    "email_feedback": "provider event_key kind",
    "email_suppressions": "reason source",
    "email_subscriptions": "account category",
    "outbox_event_deliveries": f"{_MESSAGE_STATE} destination type entity_type tags idempotency_key account",
    "outbox_event_attempts": "error_class error_code provider",
    "outbox_events": "type entity_type replaced_types retried_types account",
    "outbox_event_entities": "entity_type",
    "outbox_event_remote_ids": "entity_type destination url_hash",
    "outbox_event_routes": "destination fingerprint events after_failure maintenance",
    "outbox_sync_changes": "destination kind account path type",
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


def test_every_text_column_is_searched_or_declared_free_of_personal_data(connection: Connection) -> None:
    searched = {**SEARCHED_COLUMNS, **IMMUTABLE_COLUMNS}
    # erase_other_mentions() redacts this column, which exists only after an optional migration.
    searched["outbox_event_remote_ids"] += ("sync_state",)

    assert [
        (table, column)
        for table, column in list_text_columns(connection)
        if column not in searched.get(table, ())
        and column not in _FREE_OF_PERSONAL_DATA.get(table.removesuffix("_archive"), "").split()
        # A file is deleted with its emails, and is not searched in any store.
        and (table, column) != ("email_outbox_files", "content")
    ] == []


def test_other_peoples_records_lose_only_the_address(
    connection: Connection, run: InProcessRunner, tmp_path: Path
) -> None:
    insert_sent_email(connection, to=ADA)
    other = insert_sent_email(connection, reply_to=ADA, parameters={"order": 42, "note": f"Ask {ADA} today"})
    with connection.transaction():
        pending = enqueue(connection, template="ORDER", to="shop@example.com", reply_to=ADA)
    event, _ = insert_event(connection, "7")
    connection.execute("UPDATE outbox_events SET data = %s", [json.dumps({"total": 5, "referrer": ADA})])
    log = {"OUTBOX_MAIL_ERASURE_LIST": str(tmp_path / "erased.jsonl")}

    assert "today" not in run("person", ADA, "--json").out
    preview = run("person", ADA, "--erase", "--dry-run", "--json", "--owns", "none").json
    done = run("person", ADA, "--erase", "--yes", "--json", "--owns", "none", **log)

    emails = {id_: row for id_, *row in connection.execute("SELECT id, reply_to::text, parameters FROM email_messages")}
    assert set(emails) == {other, pending}
    replacement = f"{done.json['number'][:8]}@erased.invalid"
    assert emails[other][1] == {"order": 42, "note": f"Ask {replacement} today"}
    assert replacement in emails[other][0]
    assert ADA in emails[pending][0]
    events = connection.execute("SELECT id, data FROM outbox_events").fetchall()
    assert events == [(event, {"total": 5, "referrer": replacement})]
    for counts in (preview, done.json):
        assert counts["messages"] == 1
        assert counts["events"] == 0
        assert counts["messages_redacted"] == 1
        assert counts["events_redacted"] == 1
    assert done.code == 1
    assert done.json["remaining"] == {"email_messages": 1}
    assert {"number", "erased_at", "left", "events_left", "files_left"} < set(done.json)
    assert "person ADDRESS" not in run("erase", "--again", "--yes", **log).err

    # A backup from before the erasure has the address, but not the audit log entries.
    connection.execute("UPDATE email_messages SET parameters = %s WHERE id = %s", [json.dumps({"note": ADA}), other])
    connection.execute("DELETE FROM outbox_journal")

    assert "person ADDRESS --erase" in run("erase", "--again", "--yes", **log).err
    assert connection.execute("SELECT FROM email_messages WHERE id = %s", [other]).rowcount == 1


def test_address_is_erased_from_the_recorded_order_of_keys(connection: Connection, run: InProcessRunner) -> None:
    other = insert_sent_email(connection, parameters={"shares": {ADA: 1, "you": 2}})

    done = run("person", ADA, "--erase", "--yes", "--json", "--owns", "none")

    [(types,)] = connection.execute("SELECT parameter_types FROM email_messages WHERE id = %s", [other])
    assert types["shares"]["shape"]["order"] == [f"{done.json['number'][:8]}@erased.invalid", "you"]


def test_escape_sequence_is_not_part_of_an_address(connection: Connection, run: InProcessRunner) -> None:
    insert_sent_email(connection, parameters={"note": f"Write to\n{ADA}"})

    assert run("person", f"n{ADA}", "--erase", "--yes").code == 1
    assert connection.execute("SELECT parameters FROM email_messages").fetchall() == [({"note": f"Write to\n{ADA}"},)]


def test_console_and_cli_export_the_same_data(
    connection: Connection,
    root: Path,
    run: InProcessRunner,
    browse: Callable[..., Browser],  # noqa: F811
) -> None:
    insert_sent_email(connection, to=ADA, template="ORDER_CONFIRMED", parameters={"order": 42})
    insert_sent_email(connection, reply_to=ADA, parameters={"private": "for the shop"})
    console = browse()
    search = console.submit("/person", "/person", to=ADA).url.query.decode()

    from_cli = run(
        "person",
        ADA,
        "--json",
        "--owns=none",
        OUTBOX_MAIL_PROVIDER_URL="console:",
        OUTBOX_MAIL_TEMPLATES=f"{root}/examples/shop/templates,database:",
    ).json
    from_console = console.get(f"/person/data.json?{search}&owns-none=1").json()
    archive = zipfile.ZipFile(io.BytesIO(console.get(f"/person/data.zip?{search}&owns-none=1").content))

    assert from_console | {"made_at": None} == from_cli | {"made_at": None}
    assert [message["parameters"] for message in from_console["messages"]] == [{"order": 42}]
    assert archive.namelist() == ["person.json", "person.txt"]
    assert "reply_to" in archive.read("person.txt").decode()
    assert console.get("/person/data.json").status_code == 400
    assert console.get("/person?template=ORDER").status_code == 200
