"""Operators see the size of each attachment, can download whatever was sent, and are told which files remain."""

from collections.abc import Callable
from email import message_from_bytes
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg.types.json import Jsonb

from outbox_mail import Attachment, cancel, enqueue
from outbox_mail.constants import MAX_ATTACHMENT_BYTES
from outbox_mail.mail.templates.names import PLAIN
from outbox_mail.operations.doctor.attachments import check_files_table
from outbox_mail.settings import load_settings
from tests.support.commands import InProcessRunner
from tests.support.database_files import insert_file
from tests.support.emails import insert_email
from tests.support.fixtures.console import Browser
from tests.support.logins import build_role_url

Browse = Callable[..., Browser]
Connection = psycopg.Connection[Any]
ADA = "ada@example.com"


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")


def insert_invoice(connection: Connection, *files: dict[str, Any], status: str = "SENT") -> UUID:
    return insert_email(
        connection,
        status,
        to=[ADA],
        sender="shop@example.com",
        template=PLAIN,
        parameters=Jsonb({"subject": "Invoice", "text": "Here it is"}),
        attachments=Jsonb(list(files)),
    )


def test_sent_file_above_the_limit_is_downloaded_whole(
    connection: Connection, browse: Browse, run: InProcessRunner, tmp_path: Path
) -> None:
    content = b"%PDF" * 3_000_000
    id_ = insert_invoice(connection, insert_file(connection, content))

    eml = browse().submit("/", f"/messages/{id_}/download", file="eml")
    limits = {"OUTBOX_MAIL_MAX_ATTACHMENT_BYTES": "1", "OUTBOX_MAIL_MAX_MAIL_BYTES": "1"}
    run("download", str(id_), "--attachment", "1", "--output", str(tmp_path / "a.pdf"), **limits)
    run("person", ADA, "--export", str(tmp_path / "export"), **limits)

    [part] = [part for part in message_from_bytes(eml.content).walk() if part.get_filename()]
    assert part.get_payload(decode=True) == content
    assert eml.headers["Content-Disposition"].endswith(f"''{id_}.eml")
    assert (tmp_path / "a.pdf").read_bytes() == content
    assert (tmp_path / f"export/attachments/{id_}/1-invoice.pdf").read_bytes() == content


def test_unsent_file_is_limited_by_the_setting(connection: Connection, run: InProcessRunner, tmp_path: Path) -> None:
    id_ = insert_invoice(connection, insert_file(connection, bytes(MAX_ATTACHMENT_BYTES + 1)), status="FAILED")
    command = ("download", str(id_), "--attachment", "1", "--output", str(tmp_path / "a.pdf"))

    assert run(*command).code == 1
    assert run(*command, OUTBOX_MAIL_MAX_ATTACHMENT_BYTES="20000000").code == 0


@pytest.mark.parametrize("fault", ["DELETE FROM email_outbox_files", "UPDATE email_messages SET attachments = '[1]'"])
def test_incomplete_download_says_so(
    connection: Connection, browse: Browse, run: InProcessRunner, tmp_path: Path, fault: str
) -> None:
    id_ = insert_invoice(connection, insert_file(connection))
    connection.execute(fault.encode())

    eml = browse().submit("/", f"/messages/{id_}/download", file="eml")

    assert eml.headers["Content-Disposition"].endswith(f"''incomplete-{id_}.eml")
    assert "Attachment omitted" in run("download", str(id_), "--output", str(tmp_path / "a.eml")).err


def test_sizes_are_shown(connection: Connection, browse: Browse, run: InProcessRunner, tmp_path: Path) -> None:
    store = f"file://{tmp_path}"
    stored = Attachment.from_bytes(b"terms", filename="terms.txt", store=store).as_json()
    id_ = insert_invoice(connection, insert_file(connection, bytes(1_240)), stored)

    page = browse().get(f"/messages/{id_}").text
    shown = run("show", str(id_), "--json", OUTBOX_MAIL_ATTACHMENT_STORES=store)

    assert "invoice.pdf (1.2 kB)" in page
    assert "terms.txt (size unknown)" in page
    assert shown.json["attachment_sizes_bytes"] == [1_240, 5]
    assert "1.2 kB" in run("show", str(id_)).out
    assert "size unknown" in run("show", str(id_), OUTBOX_MAIL_ATTACHMENT_STORES="nonsense").out


def test_doctor_shows_the_size_of_the_files_table(connection: Connection, database_url: str) -> None:
    insert_file(connection, bytes(2_000_000))

    with psycopg.connect(build_role_url("worker", database_url=database_url)) as worker:
        [result] = check_files_table(worker, load_settings(database_url=database_url))

    size, unit = result.found.split()[-2:]
    assert 2 <= float(size) < 3
    assert unit == "MB"


def test_cancelled_email_says_that_its_attachments_remain(connection: Connection, browse: Browse) -> None:
    invoice = Attachment.from_bytes(b"%PDF", filename="invoice.pdf")
    with connection.transaction():
        id_ = enqueue(connection, to=ADA, subject="Invoice", text="Here it is", attachments=[invoice])
        cancel(connection, id=id_)

    page = browse().get(f"/messages/{id_}").text

    assert "removed its content except for the attachments." in page
    assert "Download invoice.pdf (4 bytes)" in page


def test_erasure_says_that_files_remain(connection: Connection, run: InProcessRunner) -> None:
    notice = "1 attachment file will remain for at least another hour"
    by_id = insert_invoice(connection, insert_file(connection))
    without_files = insert_invoice(connection)
    shared = insert_file(connection)
    for _ in range(2):
        insert_invoice(connection, shared)

    assert notice in run("erase", str(by_id)).out
    assert "remain" not in run("erase", str(without_files)).out
    assert notice in run("person", ADA, "--erase", "--yes").out
