"""The function behind ``cancel()`` reads only the emails that it selects."""

from typing import Any

import psycopg
import pytest

from outbox_mail import cancel, enqueue
from tests.support.emails import insert_email

Connection = psycopg.Connection[Any]

# EXPLAIN does not show the plans inside a function, so this counts the rows and index entries that scans returned.
READ_ROWS = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relnamespace = 'outbox_mail'::regnamespace"""
SELECTORS = [
    {"idempotency_key": "reminder-7"},
    {"entity": ("appointment", 7)},
    {"recipient": "ada@example.com"},
    {"entity": ("appointment", 7), "template": "T"},
    {"entity": ("appointment", 7), "idempotency_key": "reminder-7"},
]


def count_rows_read(connection: Connection, selector: dict[str, Any] | None) -> int:
    """Cancel a new email with the selector, or else by its id."""
    with connection.transaction(force_rollback=True):
        id_ = enqueue(
            connection, to="ada@example.com", template="T", entity=("appointment", 7), idempotency_key="reminder-7"
        )
        [(before,)] = connection.execute(READ_ROWS)
        assert cancel(connection, **selector or {"id": id_}).cancelled == [id_]
        [(after,)] = connection.execute(READ_ROWS)
    return int(after - before)


def insert_resend_entries(connection: Connection, count: int) -> None:
    connection.execute(
        """INSERT INTO outbox_journal (channel, action, done_by, reason, message_ids)
            SELECT 'mail', 'resend', 'ayse', '', ARRAY[gen_random_uuid(), gen_random_uuid()]
            FROM generate_series(1, %s)""",
        [count],
    )


def test_every_selector_uses_an_index(populated_db: Connection) -> None:
    insert_resend_entries(populated_db, 2000)
    populated_db.execute(
        """UPDATE email_messages SET idempotency_key = id, entity_type = 'appointment', entity_id = id
            WHERE id IN (SELECT id FROM email_messages LIMIT 2000)"""
    )
    populated_db.execute(
        """INSERT INTO email_attempts (message_id, claim, error_class, error_code, error_message)
            SELECT id, 1, 'unknown', 'timeout', '' FROM email_messages WHERE status = 'FAILED'"""
    )

    for mode in ("force_custom_plan", "force_generic_plan"):
        populated_db.execute(f"SET plan_cache_mode = {mode}".encode())
        for selector in (None, *SELECTORS):
            assert 0 < count_rows_read(populated_db, selector) < 100, (mode, selector)


@pytest.mark.parametrize("free_sent_keys", [True, False])
def test_empty_groups_of_emails_cause_no_scan(populated_db: Connection, free_sent_keys: bool) -> None:
    for status in ("PENDING", "SENT"):
        insert_email(populated_db, status, idempotency_key=status)

    with populated_db.transaction():
        [(before,)] = populated_db.execute(READ_ROWS)
        for key in ("PENDING", "SENT", "unknown"):
            cancel(populated_db, idempotency_key=key, free_sent_keys=free_sent_keys)
        [(after,)] = populated_db.execute(READ_ROWS)

    assert 0 < after - before < 100


@pytest.mark.parametrize("database_url", ["fresh statistics"], indirect=True)
def test_plans_made_for_a_small_table_use_indexes_after_it_grows(populated_db: Connection) -> None:
    fill = """INSERT INTO email_messages ("to", template, idempotency_key, entity_type, entity_id)
        SELECT '{a@example.com}', 'T', gen_random_uuid(), 'order', n FROM generate_series(1, %s) n"""
    populated_db.execute("TRUNCATE email_messages CASCADE")
    populated_db.execute(fill, [3])
    populated_db.execute("VACUUM ANALYZE email_messages, email_attempts, outbox_journal")
    populated_db.execute("SET plan_cache_mode = force_generic_plan")
    for selector in (None, *SELECTORS):
        count_rows_read(populated_db, selector)

    populated_db.execute(fill, [2000])
    insert_resend_entries(populated_db, 2000)

    for selector in (None, *SELECTORS):
        assert count_rows_read(populated_db, selector) < 100, selector
