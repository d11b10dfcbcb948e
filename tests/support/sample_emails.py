"""Typical emails for the tests of the console: failed, sent, waiting and with delivery feedback."""

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
from psycopg.types.json import Jsonb

from outbox_mail import enqueue
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.operations.feedback.recording import record_feedback
from tests.support.emails import insert_email, insert_emails

Connection = psycopg.Connection[Any]
SHIPPED = {
    "customer": {"name": "Ada"},
    "order": {"number": 42},
    "tracking": {"carrier": "Post", "number": "MK 1", "url": "https://track.example.com/1"},
}
BOUNCE_TEXT = "550 5.1.1 <b>no such user</b> [red]\u202e"


def insert_dead_letter(connection: Connection, template: str = "ORDER", code: str = "smtp_550") -> str:
    """Insert a failed email that contains an address and a secret, and return its id."""
    content = {"to": ["ayse@example.com"], "template": template, "parameters": {"code": "s3cret"}}
    return str(insert_email(connection, "FAILED", error_code=code, error_message="no such user ayse", **content))


def insert_failed(connection: Connection, code: str, count: int = 1) -> list[UUID]:
    """Insert emails that failed with ``code``, and return their sorted ids."""
    return sorted(insert_emails(connection, count, "FAILED", template="ORDER_SHIPPED", error_code=code))


def insert_sent(connection: Connection, **message: Any) -> UUID:
    content = {} if "subject" in message else {"template": "ORDER_SHIPPED", "parameters": SHIPPED}
    id_ = enqueue(connection, **{"to": "ada@exmaple.com", **content, **message})
    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now(), claims = 1 WHERE id = %s", [id_])
    return id_


def insert_refused(connection: Connection, **message: Any) -> UUID:
    """Insert an email that can be resent, and whose only recipient the server has refused."""
    id_ = insert_sent(connection, **message)
    connection.execute(
        """UPDATE email_messages SET status = 'FAILED', sent_at = NULL, failed_at = now(),
            error_code = 'recipients_refused',
            error_message = '550 <b>no such user</b> ada@exmaple.com' WHERE id = %s""",
        [id_],
    )
    return id_


def accept_first_recipient(connection: Connection, id_: UUID | str) -> None:
    """Store the outcomes of an attempt that accepted ``ada@example.com`` and deferred ``bob@example.com``."""
    outcomes = {"ada@example.com": {"state": "accepted"}, "bob@example.com": {"state": "deferred", "code": "451"}}
    connection.execute(
        """UPDATE email_messages SET "to" = %s, outcomes = %s WHERE id = %s""", [list(outcomes), Jsonb(outcomes), id_]
    )


def insert_waiting(connection: Connection, **message: Any) -> UUID:
    """Insert an email whose countdown task is due in an hour."""
    id_ = enqueue(
        connection, **{"to": "ada@example.com", "template": "ORDER_SHIPPED", "parameters": SHIPPED, **message}
    )
    connection.execute(
        """UPDATE email_messages SET due_at = now() + interval '1 hour', published_at = now(), claims = 1,
            attempt_count = 1 WHERE id = %s""",
        [id_],
    )
    return id_


def list_pending(connection: Connection) -> list[Any]:
    return connection.execute("""SELECT id, "to", cc, bcc FROM email_messages WHERE status = 'PENDING'""").fetchall()


def report_feedback(
    connection: Connection, id_: UUID | None, recipient: str, kind: str, *, provider: str = "ses", **fields: Any
) -> None:
    feedback = Feedback(event_key=str(uuid4()), kind=FeedbackKind(kind), recipient=recipient, message_id=id_, **fields)
    record_feedback(connection, provider, [feedback])


def insert_email_with_feedback(connection: Connection, **columns: Any) -> UUID:
    """Insert an email whose four recipients each have a different delivery state."""
    id_ = insert_email(
        connection,
        "SENT",
        to=["Ada <Ada@example.com>", "bob@example.com"],
        cc=["cem@example.com"],
        bcc=["dan@example.com"],
        provider="ses",
        outcomes=Jsonb({"dan@example.com": {"state": "refused", "code": "suppressed", "text": "on the list"}}),
        entity_type="order",
        entity_id="42",
        **columns,
    )
    report_feedback(
        connection, id_, "ada@example.com", "delivered", occurred_at=datetime.now(UTC) - timedelta(minutes=1)
    )
    for _ in range(2):
        report_feedback(connection, id_, "bob@example.com", "deferred")
    report_feedback(connection, id_, "bob@example.com", "hard_bounce", code="5.1.1", text=BOUNCE_TEXT)
    return id_
