"""The SQLite test outbox derives statuses by the same rules as PostgreSQL."""

from datetime import UTC, datetime
from uuid import UUID

from outbox_mail.mail.statuses import build_email_status_query
from outbox_mail.testing.sqlite_statuses import list_email_statuses

SEND_AT = datetime(2099, 1, 1, tzinfo=UTC)
EMAIL = {
    "template": "T",
    "to": ["ada@example.com"],
    "ordering_key": "k",
    "entity_type": None,
    "idempotency_key": None,
    "created_at": SEND_AT,
}


def test_ids_decide_which_email_of_an_ordering_key_is_earlier() -> None:
    before, reminder, after = (UUID(int=number) for number in range(3))
    rows = [
        {**EMAIL, "id": str(after), "send_at": None},
        {**EMAIL, "id": str(reminder), "send_at": SEND_AT.isoformat()},
        {**EMAIL, "id": str(before), "send_at": None},
    ]

    statuses = list_email_statuses(rows, build_email_status_query(ids=[before, after]))

    assert {status.id: status.blocked_until for status in statuses} == {before: None, after: SEND_AT}
