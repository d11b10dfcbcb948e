"""The soak test's Python consumer and its database schema."""

from typing import Any, Final

from outbox_mail.events.consumers import consumer
from outbox_mail.events.event import Event
from outbox_mail.events.inbox_store import build_create_inbox_table_sql
from tests.support.soak.poison import POISON_EVENT_TYPE, kill_process

NAME: Final = "bookings"
DATABASE_VARIABLE: Final = "FINANCE_DATABASE_URL"
"""The environment variable that holds the consumer's database URL."""
# No unique constraint, so that an event processed twice is visible.
SCHEMA_SQL: Final = (
    build_create_inbox_table_sql()
    + "CREATE TABLE bookings (position bigserial, event_id uuid, order_id int, number int)"
)


@consumer(NAME, database=DATABASE_VARIABLE)
def book(event: Event, connection: Any) -> None:
    """Record the event, or kill the process if it is a poison event."""
    if event.type == POISON_EVENT_TYPE:
        kill_process()
    connection.execute(
        "INSERT INTO bookings (event_id, order_id, number) VALUES (%s, %s, %s)",
        [event.id, int(event.entity[1]), event.sequence],
    )
