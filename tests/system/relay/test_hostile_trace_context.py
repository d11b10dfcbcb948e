"""A hostile trace context neither reaches a task nor exhausts the relay."""

from typing import Any

import pytest
from psycopg.types.json import Jsonb

from outbox_mail.constants import DELIVER_TASK


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize(
    "hostile",
    [
        {"task": "os.system", "id": "mine"},
        {"traceparent": {"nested": 1}},
        {"traceparent": "x" * 100_000},
        {"tracestate": "a=b\r\nX: y"},
        {"baggage": "user=a@example.com"},
        ["not", "an", "object"],
        "text",
    ],
)
def test_hostile_trace_context_changes_nothing_in_the_message(
    relays: Any, broker: Any, rows: Any, hostile: Any
) -> None:
    (id_,) = rows.add(trace_context=Jsonb(hostile))

    relays.once()

    (message,) = broker.messages()
    assert broker.ids() == [id_]
    assert message["headers"]["task"] == DELIVER_TASK
    assert message["headers"]["id"] != "mine"
    assert not {"traceparent", "tracestate", "baggage"} & set(message["headers"])


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize("value", ["9" * 5000, 3000 * "[" + 3000 * "]"], ids=["digits", "depth"])
def test_unparsable_trace_context_does_not_stop_relay(relays: Any, broker: Any, rows: Any, value: str) -> None:
    """PostgreSQL stores longer numbers and deeper lists than Python can parse."""
    ids = rows.add(3)
    rows.connection.execute(
        "UPDATE email_messages SET trace_context = jsonb_build_object('traceparent', %s::jsonb) WHERE id = %s",
        [value, ids[0]],
    )

    relays.once()

    assert broker.ids() == ids
