"""``emit_many`` handles a very large batch."""

from typing import Any

import psycopg

from outbox_mail import emit_many

Connection = psycopg.Connection[Any]


def test_twenty_thousand_keys_fit_into_one_call(connection: Connection) -> None:
    asked: list[Any] = [
        {"type": "t", "data": {}, "entity": ("order", n), "idempotency_key": str(n)} for n in range(20_000)
    ]
    with connection.transaction():
        ids = emit_many(connection, asked)
    with connection.transaction():
        assert emit_many(connection, asked) == ids

    [(highest_seq, entities)] = connection.execute("SELECT max(last_seq), count(*) FROM outbox_event_entities")
    assert highest_seq == 1
    assert entities == 20_000
