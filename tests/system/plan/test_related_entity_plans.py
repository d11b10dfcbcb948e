"""The lookups for required entities read a few rows for each entity, however long its history is."""

from collections.abc import Callable
from typing import Any

import psycopg

from outbox_mail import Priority, emit
from outbox_mail.events.ordering.priority_inheritance import (
    Cursor,
    find_inheritable_priorities,
    raise_blocker_priorities,
)
from outbox_mail.events.ordering.stuck_waits import find_stuck_waits
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS
from outbox_mail.outbox.holds.parking import release_unblocked_messages

Connection = psycopg.Connection[Any]
PRODUCTS = 1000
HISTORY = 20

# The ERP has accepted each product without returning an id. Its stock levels were replaced, and the last was rejected.
# The ERP does not subscribe to the events of warehouses.
_FILL = f"""
    WITH events AS (
        INSERT INTO outbox_events (id, type, entity_type, entity_id, seq, routed_at)
        SELECT gen_random_uuid(), 'changed', 'product', n::text, seq, now()
        FROM generate_series(2, {PRODUCTS - 1}) n, generate_series(1, {HISTORY}) seq
        UNION ALL SELECT gen_random_uuid(), 'changed', 'warehouse', '1', seq, now() FROM generate_series(1, 10000) seq
        RETURNING *)
    INSERT INTO outbox_event_deliveries (event_id, destination, type, status, claims, sent_at, failed_at, error_code,
        blocks, ordering_key, ordering_seq)
    SELECT id, 'erp', type, CASE seq WHEN 1 THEN 'SENT' ELSE 'FAILED' END, 1, CASE seq WHEN 1 THEN now() END,
        CASE WHEN seq > 1 THEN now() END, CASE WHEN seq = {HISTORY} THEN 'http_422' WHEN seq > 1 THEN 'replaced' END,
        seq = {HISTORY}, 'erp:product:' || entity_id, seq
    FROM events WHERE entity_type = 'product'"""
_PARK = """
    INSERT INTO outbox_event_deliveries (event_id, destination, type, ordering_key, ordering_seq, has_related_entities,
        hold_id) VALUES (%s, 'erp', 'placed', 'erp:order:new', 1, true, 0)"""
_ROWS_READ = """
    SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables
    WHERE relname IN ('outbox_events', 'outbox_event_deliveries')"""

LOOKUPS: dict[str, Callable[[Connection], object]] = {
    "release": lambda connection: release_unblocked_messages(connection, EVENTS, keys=500),
    "raise": lambda connection: raise_blocker_priorities(connection, Priority.NORMAL, limit=500, after=Cursor()),
    "doctor": lambda connection: find_stuck_waits(connection, "erp"),
}


def test_order_with_many_products_reads_a_few_rows_for_each(populated_db: Connection) -> None:
    populated_db.execute(_FILL)
    required = [("warehouse", 1), *(("product", number) for number in range(1, PRODUCTS))]
    populated_db.execute(_PARK, [emit(populated_db, "placed", {}, entity=("order", "new"), requires=required)])
    for name, value in INDEX_SCAN_SETTINGS.items():
        populated_db.execute("SELECT set_config(%s, %s, false)", [name, value])

    rows_read = {}
    for name, look_up in LOOKUPS.items():
        with populated_db.transaction(force_rollback=True):
            [(before,)] = populated_db.execute(_ROWS_READ)
            look_up(populated_db)
            [(after,)] = populated_db.execute(_ROWS_READ)
        rows_read[name] = after - before

    assert all(PRODUCTS < rows < 6 * PRODUCTS for rows in rows_read.values()), rows_read


def test_inheritable_priorities_are_found_without_reading_the_backlog(populated_db: Connection) -> None:
    for name, value in INDEX_SCAN_SETTINGS.items():
        populated_db.execute("SELECT set_config(%s, %s, false)", [name, value])

    with populated_db.transaction():
        [(before,)] = populated_db.execute(_ROWS_READ)
        assert find_inheritable_priorities(populated_db)
        [(after,)] = populated_db.execute(_ROWS_READ)

    assert after - before < 50
