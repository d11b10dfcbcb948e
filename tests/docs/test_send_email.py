"""The examples in "Send email"."""

import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from outbox_mail import Attachment, Priority, cancel, enqueue
from outbox_mail.mail.attachments.deserialize import parse_attachment_refs
from outbox_mail.mail.attachments.stores import AttachmentStores
from tests.support.emails import insert_email, read_statuses
from tests.support.guides import GUIDES
from tests.support.handles import driver_url

EXAMPLES = dict(
    re.findall(r"<!-- tested: (\w+) -->\n```python\n(.*?)```", (GUIDES / "send-email.md").read_text(), re.DOTALL)
)
NEXT_WEEK = datetime.now(UTC) + timedelta(days=7)


@pytest.fixture
def session(database_url):
    engine = create_engine(driver_url(database_url, "psycopg"))
    with Session(engine) as session:
        yield session
    engine.dispose()


def load_attachments(connection, store):
    [(references,)] = connection.execute("SELECT attachments FROM email_messages")
    files = AttachmentStores([store.as_uri()]).load(parse_attachment_refs(references))
    return [(file.filename, file.data) for file in files]


def test_enqueue_example_stores_one_email_when_repeated(session, connection):
    order = SimpleNamespace(id=42, name="Ayşe", email="ayse@example.com", total=Decimal("12.50"))

    for _ in range(2):
        session.execute(text("SELECT 1"))  # Loading the order begins a transaction.
        exec(EXAMPLES["enqueue"], {"session": session, "order": order})

    assert connection.execute("SELECT template, entity_id FROM email_messages").fetchall() == [
        ("ORDER_CONFIRMED", "42")
    ]


def test_priority_example(connection):
    user = SimpleNamespace(id=7, email="ayse@example.com")

    exec(EXAMPLES["priority"], {"enqueue": enqueue, "session": connection, "user": user, "code": "123456"})

    rows = connection.execute("SELECT priority, expires_at > created_at FROM email_messages").fetchall()
    assert rows == [(Priority.HIGH, True)]


def test_thread_example(connection):
    user, ticket = SimpleNamespace(id=7, email="ayse@example.com"), SimpleNamespace(id=1)

    exec(EXAMPLES["thread"], {"enqueue": enqueue, "session": connection, "user": user, "ticket": ticket})

    [(first,), (second,)] = connection.execute("SELECT headers FROM email_messages ORDER BY id")
    assert first["Message-ID"] == second["In-Reply-To"]


def test_attachment_example_needs_no_store(connection):
    exec(EXAMPLES["attach"], {"enqueue": enqueue, "session": connection, "pdf": b"%PDF"})

    assert connection.execute("SELECT content FROM email_outbox_files").fetchall() == [(b"%PDF",)]


def test_worker_can_load_the_examples_attachments(connection, tmp_path):
    (tmp_path / "reports").mkdir()
    (tmp_path / "reports/2026-07.csv").write_text("a;b")
    example = EXAMPLES["store"].replace("/srv/mail-files", str(tmp_path))
    names = {"Attachment": Attachment, "pdf": b"%PDF"}

    exec(example, names)
    enqueue(connection, to="ayse@example.com", template="INVOICE", attachments=[names["invoice"], names["report"]])

    assert load_attachments(connection, tmp_path) == [("Invoice 42.pdf", b"%PDF"), ("July.csv", b"a;b")]


@pytest.mark.parametrize(("filename", "content_id"), [("chart.png", "chart"), ("invite.ics", None)])
def test_worker_can_load_an_image_or_invitation(connection, tmp_path, filename, content_id):
    source = tmp_path / filename
    source.write_bytes(b"content")
    attachment = Attachment.from_file(source, store=tmp_path.as_uri(), content_id=content_id)

    enqueue(connection, to="ayse@example.com", template="INVOICE", attachments=[attachment])

    assert load_attachments(connection, tmp_path) == [(filename, b"content")]


@pytest.mark.parametrize(
    ("status", "result", "output"),
    [("PENDING", "cancelled_by_application", ""), ("SENT", "SENT", "The reminder may already have been sent.\n")],
)
def test_cancel_example(session, connection, capsys, status, result, output):
    id_ = insert_email(connection, status, template="REMINDER", entity_type="appointment", entity_id="7")
    session.execute(text("SELECT 1"))

    exec(EXAMPLES["cancel"], {"session": session, "appointment": SimpleNamespace(id=7)})

    assert read_statuses(connection) == {id_: result}
    assert capsys.readouterr().out == output


@pytest.fixture
def schedule_reminder():
    names = {"enqueue": enqueue, "UTC": UTC, "datetime": datetime, "timedelta": timedelta}
    exec(EXAMPLES["schedule"], names)
    return names["schedule_reminder"]


@pytest.mark.parametrize(("hours", "is_due"), [(48, False), (2, True)])
def test_reminder_expires_when_the_appointment_starts(connection, schedule_reminder, hours, is_due):
    starts_at = datetime.now(UTC) + timedelta(hours=hours)

    schedule_reminder(connection, SimpleNamespace(id=7, email="ayse@example.com", starts_at=starts_at))

    rows = connection.execute("SELECT expires_at, due_at <= now() FROM email_messages").fetchall()
    assert rows == [(starts_at, is_due)]


def test_past_appointment_gets_no_reminder(connection, schedule_reminder):
    starts_at = datetime.now(UTC) - timedelta(minutes=1)

    schedule_reminder(connection, SimpleNamespace(id=7, email="ayse@example.com", starts_at=starts_at))

    assert read_statuses(connection) == {}


def test_move_example_leaves_one_reminder(session, connection, schedule_reminder):
    appointment = SimpleNamespace(id=7, email="ayse@example.com")
    names = {"cancel": cancel, "schedule_reminder": schedule_reminder}

    for new_time in (NEXT_WEEK, NEXT_WEEK + timedelta(hours=5)):
        session.execute(text("SELECT 1"))
        exec(EXAMPLES["move"], names | {"session": session, "appointment": appointment, "new_time": new_time})

    pending = connection.execute("SELECT send_at FROM email_messages WHERE status = 'PENDING'").fetchall()
    assert pending == [(NEXT_WEEK + timedelta(hours=5) - timedelta(days=1),)]


def postpone_digest(connection, comments):
    cancel(connection, entity=("user", 7), template="DIGEST", free_sent_keys=True)
    enqueue(
        connection,
        to="ayse@example.com",
        template="DIGEST",
        parameters={"comments": comments},
        send_at=datetime.now(UTC) + timedelta(minutes=10),
        entity=("user", 7),
        idempotency_key="user-7-digest",
    )


def test_postponing_a_digest_leaves_the_last_one(connection):
    for comments in (1, 2, 3):
        postpone_digest(connection, comments)

    pending = connection.execute("SELECT parameters FROM email_messages WHERE status = 'PENDING'").fetchall()
    assert pending == [({"comments": 3},)]


def test_postponing_a_digest_cannot_send_two_at_repeatable_read(database_url, connection):
    with psycopg.connect(database_url) as slower:
        slower.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        slower.execute("SELECT")
        postpone_digest(connection, 1)

        with pytest.raises(psycopg.errors.SerializationFailure):
            postpone_digest(slower, 1)


@pytest.mark.parametrize("template", [None, "NEWSLETTER"])
def test_stopped_newsletter_resumes_with_the_remaining_readers(connection, template):
    def send(reader):
        return enqueue(
            connection, to=f"{reader}@example.com", template="NEWSLETTER", entity=("news", 7), idempotency_key=reader
        )

    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now() WHERE id = %s", [send("ayse")])
    send("can")

    cancel(connection, entity=("news", 7), template=template)
    send("ayse")
    send("can")

    pending = connection.execute("SELECT idempotency_key FROM email_messages WHERE status = 'PENDING' ORDER BY 1")
    assert [key for (key,) in pending] == ["can"]


def test_newsletter_example_resumes_despite_a_changed_address(session, connection, capsys):
    readers = [SimpleNamespace(id=name, email=f"{name}@example.com") for name in ("ayse", "can")]
    names = {"cancel": cancel, "session": session, "readers": readers}
    with session.begin():
        exec(EXAMPLES["newsletter"], names)
    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now() WHERE idempotency_key ~ 'ayse'")
    readers[0].email = "ayse@example.org"

    with session.begin():
        exec(EXAMPLES["stop"], names)
        exec(EXAMPLES["newsletter"], names)

    rows = connection.execute("SELECT status, idempotency_key FROM email_messages ORDER BY status").fetchall()
    assert rows == [("FAILED", None), ("PENDING", "newsletter-7-can"), ("SENT", "newsletter-7-ayse")]
    assert capsys.readouterr().out.startswith("Skipped ayse ")


def test_emails_example(session, connection, capsys):
    insert_email(connection, "SENT", entity_type="invitation", entity_id="1")
    enqueue(connection, to="can@example.com", template="INVITATION", entity=("invitation", 2), send_at=NEXT_WEEK)

    exec(EXAMPLES["emails"], {"session": session, "invitations": [SimpleNamespace(id=1), SimpleNamespace(id=2)]})

    assert capsys.readouterr().out == "('invitation', 1) sent\n('invitation', 2) scheduled\n"
