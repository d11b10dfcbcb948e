"""Showing, exporting and erasing one person's data."""

import json
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import Attachment, emit, enqueue
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.operations.messages import attachment_files
from outbox_mail.operations.privacy import personal_data
from outbox_mail.settings import Settings
from tests.support.commands import InProcessRunner
from tests.support.event_routes import set_workers
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]
ADA = "ada@example.com"


def insert_sent(connection: Connection, **options: Any) -> UUID:
    with connection.transaction():
        id_ = enqueue(connection, **{"template": "ORDER", "to": ADA, **options})
    connection.execute("UPDATE email_messages SET status = 'SENT', claims = 1, sent_at = now() WHERE id = %s", [id_])
    return id_


@pytest.mark.quick
def test_export_is_complete_and_omits_other_people(
    run: InProcessRunner, connection: Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attachment_files, "_MEASURE_TIMEOUT_SECONDS", 3600)
    store = f"file://{tmp_path}/files"
    (tmp_path / "files").mkdir()
    template = tmp_path / "templates/ORDER"
    template.mkdir(parents=True)
    (template / "subject.txt").write_text("Your order {{ order }}")
    (template / "body.txt").write_text("Dear Ada, your çay is on its way.", encoding="utf-8")
    invoice = Attachment.from_bytes(b"12.50", filename="invoice.txt", store=store)
    id_ = insert_sent(
        connection, to=["Ada <Ada@Example.com>", "bob@example.com"], parameters={"order": 42}, attachments=[invoice]
    )
    connection.execute("UPDATE email_messages SET cc = ARRAY[NULL]")
    refused = "bob@example.com: 550 5.1.1 unknown"
    connection.execute("UPDATE email_messages SET error_message = %s WHERE id = %s", [refused, id_])
    connection.execute(
        """INSERT INTO email_attempts (message_id, claim, error_class, error_code, error_message)
            VALUES (%s, 1, 'permanent', 'smtp_550', %s)""",
        [id_, refused],
    )
    insert_sent(connection, to="carla@example.com")
    environment = {"OUTBOX_MAIL_TEMPLATES": str(tmp_path / "templates"), "OUTBOX_MAIL_ATTACHMENT_STORES": store}

    shown = run("person", ADA, "--owns", "all", **environment)
    done = run("person", ADA, "--owns", "all", "--export", str(tmp_path / "ada"), **environment)

    assert shown.code == 0, done.err
    assert done.code == 0, done.err
    assert "Subject:   Your order 42" in shown.out
    assert "Dear Ada, your çay is on its way." in shown.out
    assert (tmp_path / "ada/person.txt").read_text(encoding="utf-8").splitlines()[1:] == shown.out.splitlines()[1:]
    exported = (tmp_path / "ada/person.json").read_text()
    (message,) = json.loads(exported)["messages"]
    assert message["to"] == ["Ada <Ada@example.com>"]
    assert message["other_recipients"] == 2
    assert "bob" not in exported + shown.out
    (file,) = (tmp_path / "ada/attachments").rglob("*.txt")
    assert file.read_bytes() == b"12.50"


def test_sensitive_names_are_loaded_once_per_template(connection: Connection) -> None:
    ids = [insert_sent(connection, template=template, parameters={"code": 7}) for template in ("CODE", "ORDER", "CODE")]
    asked = []

    def hidden(template: str) -> set[str]:
        asked.append(template)
        return {"code"} if template == "CODE" else set()

    messages = personal_data.export_personal_data(connection, ADA, ids, Settings.model_construct(), hidden=hidden)[
        "messages"
    ]

    assert asked == ["CODE", "ORDER"]
    assert [message["parameters"]["code"] for message in messages] == ["(hidden)", 7, "(hidden)"]


def test_erasure_is_complete_and_receipt_is_anonymous(run: InProcessRunner, connection: Connection) -> None:
    insert_sent(connection)
    archived = insert_sent(connection)
    about_her = insert_sent(connection, to="shop@example.com", entity=("customer", "7"))
    other = insert_sent(connection, to="bob@example.com")
    columns = """id, "to", cc, bcc, template, status, sent_at, created_at, parameters, attachments"""
    archive = f"INSERT INTO email_messages_archive ({columns}) SELECT {columns} FROM email_messages WHERE id = %s"
    connection.execute(archive.encode(), [archived])
    connection.execute("DELETE FROM email_messages WHERE id = %s", [archived])
    update_search_index(connection)
    erase = ("person", ADA, "--entity", "customer:7", "--owns", "customer:7", "--erase")

    assert run(*erase, "--dry-run").out == "This would erase 3 messages.\n"
    assert run(*erase).code == 2
    receipt = run(*erase, "--yes", "--json", "--reason", "ticket 4711")

    assert receipt.code == 0, receipt.err
    assert receipt.json["messages"] == 3
    assert ADA not in receipt.out
    for table, column in (("email_messages", "id"), ("email_search", "message_id")):
        assert connection.execute(f"SELECT {column} FROM {table}".encode()).fetchall() == [(other,)]
    assert connection.execute("SELECT count(*) FROM email_messages_archive").fetchone() == (0,)
    assert about_her != other
    noted = run("history", "--json").out
    assert f"ticket 4711 (receipt {receipt.json['number']})" in noted
    assert ADA not in noted


def test_pending_email_is_reported_instead_of_erased(run: InProcessRunner, connection: Connection) -> None:
    with connection.transaction():
        waiting = enqueue(connection, template="ORDER", to=ADA)

    done = run("person", ADA, "--erase", "--yes")

    assert done.code == 1
    assert f"{waiting}: the message is PENDING: cancel it first" in done.err
    assert list(run("person", ADA, "--erase", "--yes", "--json").json["left"]) == [str(waiting)]
    assert run("person", "ada", "--erase", "--yes").code == 2


def test_erasure_reports_unowned_files(run: InProcessRunner, connection: Connection, tmp_path: Path) -> None:
    store = f"file://{tmp_path}"
    stored = Attachment.from_bytes(b"12.50", filename="invoice.txt", store=store)
    invoice, photo, terms = (
        Attachment.ref(filename=name, storage_ref=f"{store}/ada/{name}", owned=name != "terms.pdf")
        for name in ("invoice.pdf", "photo.png", "terms.pdf")
    )
    by_id = insert_sent(connection, to="bob@example.com", attachments=[invoice, terms])
    ready = insert_sent(connection, to="bob@example.com", attachments=[invoice])
    for _ in range(2):
        insert_sent(connection, attachments=[stored, invoice, photo])

    one = run("erase", str(by_id))
    receipt = run("person", ADA, "--erase", "--yes", "--json")
    none = run("erase", str(ready), OUTBOX_MAIL_OWNED_STORES=f"file:///other,{store}/ada/")

    assert one.code == 0
    assert receipt.code == 0
    assert none.code == 0
    assert "files left: 1." in one.err
    assert "OUTBOX_MAIL_OWNED_STORES" in one.err
    assert receipt.json["files_left"] == 2
    assert "files left: 2." in receipt.err
    assert none.err == ""


def test_a_misspelt_address_gets_no_receipt(run: InProcessRunner, connection: Connection) -> None:
    insert_sent(connection)

    done = run("person", ADA.replace("ada", "adda"), "--erase", "--yes")

    assert done.code == 1
    assert done.out == ""
    assert "no data is stored" in done.err


def test_erasure_includes_events(run: InProcessRunner, connection: Connection) -> None:
    with connection.transaction():
        emit(connection, "customer.moved", {"street": "Oak"}, entity=("customer", "8"))
        connection.execute("UPDATE outbox_events SET routed_at = now()")
        emit(connection, "customer.moved", {"street": "Elm"}, entity=("customer", "7"))

    assert "Elm" in run("person", ADA, "--entity", "customer:7").out
    left = run("person", ADA, "--entity", "customer:7", "--erase", "--yes")
    assert "blocked by 1 event awaiting" in left.err

    connection.execute("UPDATE outbox_events SET routed_at = now()")
    done = run("person", ADA, "--entity", "customer:7", "--erase", "--yes", "--json")

    assert done.code == 0
    assert done.json["events"] == 1
    assert "Elm" not in run("person", ADA, "--entity", "customer:7").out


def test_event_erasure_works_without_destinations(run: InProcessRunner, connection: Connection) -> None:
    set_workers(connection, {})
    with connection.transaction():
        for customer in ("7", "8"):
            emit(connection, "customer.moved", {"street": "Elm"}, entity=("customer", customer))

    for customer in ("7", "8"):
        done = run("person", ADA, "--entity", f"customer:{customer}", "--erase", "--yes", "--json")
        assert done.code == 0
        assert done.json["events"] == 1
        assert done.json["events_left"] == 0
    assert connection.execute("SELECT data FROM outbox_events WHERE routed_at IS NOT NULL").fetchall() == [(None,)] * 2


@pytest.mark.parametrize("by_list", [True, False], ids=["list", "history"])
def test_erasure_is_reapplied_after_restore(
    run: InProcessRunner, connection: Connection, tmp_path: Path, by_list: bool
) -> None:
    others = insert_sent(connection, to="bob@example.com")
    insert_sent(connection)
    with connection.transaction():
        enqueue(connection, template="ORDER", to=ADA)
        emit(connection, "customer.moved", {"street": "Elm"}, entity=("customer", "7"))
    connection.execute("UPDATE outbox_events SET routed_at = now()")
    backup = take_backup(connection)
    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now() WHERE status = 'PENDING'")
    file = tmp_path / "erased.jsonl"
    environment = {"OUTBOX_MAIL_ERASURE_LIST": str(file)} if by_list else {}
    assert run("person", ADA, "--entity", "customer:7", "--erase", "--yes", **environment).code == 0
    if not by_list:
        file.write_text(run("history", "--export", "jsonl").out)
    restore(connection, backup)

    unlisted = run("erase", "--again", "--yes")
    done = run("erase", "--again", "--yes", "--json", *(() if by_list else ("--list", str(file))), **environment)

    assert unlisted.out == "0 messages erased again.\n"
    assert "after the backup was taken will not be reapplied" in unlisted.err
    assert done.code == 0, done.err
    assert len(done.json["done"]) == 3, done.err
    assert connection.execute("SELECT id FROM email_messages").fetchall() == [(others,)]
    assert connection.execute("SELECT data FROM outbox_events").fetchall() == [(None,)]
    assert ADA not in file.read_text()
    assert run("erase", "--again", "--yes").out == "0 messages erased again.\n"


def test_erasure_fails_if_erasure_log_is_unwritable(
    run: InProcessRunner, connection: Connection, tmp_path: Path
) -> None:
    id_ = insert_sent(connection)

    done = run("erase", str(id_), OUTBOX_MAIL_ERASURE_LIST=str(tmp_path / "missing/erased.jsonl"))

    assert done.code == 2
    assert "No such file" in done.err
    assert connection.execute("SELECT id FROM email_messages").fetchall() == [(id_,)]


def take_backup(connection: Connection) -> dict[str, bytes]:
    """Return a dump of each table."""
    backup = {}
    for table in ("email_messages", "outbox_events", "outbox_journal"):
        with connection.cursor().copy(f"COPY {table} TO STDOUT".encode()) as copy:
            backup[table] = b"".join(copy)
    return backup


def restore(connection: Connection, backup: dict[str, bytes]) -> None:
    for table, rows in backup.items():
        connection.execute(f"DELETE FROM {table}".encode())
        with connection.cursor().copy(f"COPY {table} FROM STDIN".encode()) as copy:
            copy.write(rows)


def test_console_role_can_search_every_table(connection: Connection, database_url: str) -> None:
    insert_sent(connection)

    with psycopg.connect(build_role_url("console", database_url), autocommit=True) as console:
        ids = personal_data.find_messages_for_person(console, ADA, None)
        receipt = personal_data.erase_personal_data(console, ADA, ids, by="ayse", reason="ticket 7")

    assert receipt.messages == 1
    assert receipt.is_complete is True


def test_doubtful_text_is_reported_instead_of_no_data(run: InProcessRunner, connection: Connection) -> None:
    id_ = insert_sent(connection, to="bob@example.com", idempotency_key=f"user-{ADA}")

    done = run("person", ADA)

    assert done.code == 0
    assert f"email_messages.idempotency_key {id_}" in done.err
