"""A relay that has missed the end of a recurring maintenance window honours the next occurrence."""

from datetime import UTC, datetime, timedelta

from tests.support.fixtures.relay import BrokerInspector, OutboxRows, RelayFactory


def test_nothing_is_published_in_an_occurrence_that_began_while_no_relay_ran(
    relays: RelayFactory, rows: OutboxRows, broker: BrokerInspector
) -> None:
    now, hour, day = datetime.now(UTC), timedelta(hours=1), timedelta(days=1)
    rows.connection.execute(
        """INSERT INTO outbox_holds (scope, value, reason, held_by, starts_at, until, repeats)
            VALUES ('template', 'PAUSED', 'test', 'test', %s, %s, %s)""",
        [now - hour - day, now + hour - day, f"daily {now - hour:%H:%M}-{now + hour:%H:%M} UTC"],
    )
    rows.add(3, template="PAUSED")
    others = rows.add(2)

    relays.once()

    assert broker.ids() == others
