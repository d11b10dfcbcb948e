"""Whether workers take what the relays publish: from the same Redis, and from each queue."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import EVENT_QUEUES, QUEUES, SEEN_MARK, SHARES_BROKER, UPKEEP_QUEUE, WAITS_FOR_BROKER
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import Check, problem
from outbox_mail.operations.status.processes import health
from outbox_mail.outbox.process_registry import PROVIDERS, QUEUES_TAKEN, uses_broker
from outbox_mail.outbox.relay_queries import count_out
from outbox_mail.outbox.relay_state import broker_mark
from outbox_mail.settings import Settings

_CALLED: Final = {"worker": "workers", "beat": "beat"}


def one_redis(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Whether the relays' mark is in the Redis database of workers and beat, as these report it."""
    alive = health(connection, stale_seconds=settings.health_stale_seconds).alive
    if all(relay.doing == WAITS_FOR_BROKER or SHARES_BROKER in relay.details for relay in alive["relay"]):
        return []  # Something else is wrong, and is told.
    mark = broker_mark(connection)
    elsewhere = [each for kind in _CALLED for each in alive[kind] if each.details.get(SEEN_MARK, mark) != mark]
    if not elsewhere or not uses_broker(connection):
        return []
    kinds = " and ".join(dict.fromkeys(_CALLED[each.kind] for each in elsewhere))
    return [
        problem(
            "Redis",
            f"relays publish to another database than that of {', '.join(each.name for each in elsewhere)}",
            "Give relays, workers and beat the same OUTBOX_MAIL_BROKER_URL, and restart them. No mail is lost",
            f"relays publish to another Redis database than that of {kinds}",
        )
    ]


def queues(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Whether some worker takes each queue in which something waits, and that of upkeep."""
    workers = health(connection, stale_seconds=settings.health_stale_seconds).alive["worker"]
    # Without a broker there are none, and an older worker does not tell.
    if not workers or any(QUEUES_TAKEN not in worker.details for worker in workers):
        return []
    left = {
        name
        for outbox, names in ((MAIL, QUEUES), (EVENTS, EVENT_QUEUES))
        for priority, rows in count_out(connection, outbox, bound=1)[0].items()
        if rows and (name := names[priority])
    } | {UPKEEP_QUEUE}
    for worker in workers:
        left.difference_update(worker.details[QUEUES_TAKEN])
    if not left:
        return []
    named = " and ".join(sorted(left))
    if left & {*EVENT_QUEUES.values()}:
        advice = "Set OUTBOX_MAIL_DESTINATIONS for workers, too"
    elif left & {*QUEUES.values()} and not any(worker.details.get(PROVIDERS) for worker in workers):
        advice = "Set OUTBOX_MAIL_PROVIDER_URL for workers, too"
    else:
        advice = "See the --queues of your workers"
    return [problem("queues", f"no worker takes {named}", f"{advice}, and restart them", f"no worker takes {named}")]


CHECKS: Final = (one_redis, queues)
