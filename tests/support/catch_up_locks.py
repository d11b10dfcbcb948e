"""The checks of ``catch_up()``'s locks, which SQLAlchemy and Django share. The rows are customers 1 to 250."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import psycopg

from outbox_mail import emit
from outbox_mail.sync import Api, SyncCounts
from outbox_mail.testing.waiting import wait_until

ROWS = 250

# A transaction that gives up at once never shows such a wait.
_IS_WAITED_FOR_SQL = """
    SELECT FROM pg_locks
    WHERE waitstart < clock_timestamp() - interval '0.2 s' AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"""


class UnusedApi(Api):
    fetch = search = create = update = None


def list_emitted(connection: psycopg.Connection) -> list[int]:
    """Return the id of the row of each of the sync's events, in order."""
    sql = "SELECT CAST(entity_id AS int) FROM outbox_events WHERE type = 'sync.erp.customer' ORDER BY position"
    return [id_ for (id_,) in connection.execute(sql)]


def check_application_is_no_deadlock_victim(url: str, catch_up: Callable[[], SyncCounts]) -> None:
    """Let the application lock the rows of one transaction of ``catch_up()`` in the opposite order."""
    with ThreadPoolExecutor(1) as pool, psycopg.connect(url) as application:
        # The first transaction to check for a deadlock is its victim.
        application.execute("SET deadlock_timeout = '10ms'")
        emit(application, "customer.seen", {}, entity=("customer", 150))
        running = pool.submit(catch_up)
        wait_until(lambda: application.execute(_IS_WAITED_FOR_SQL).rowcount or running.done())

        application.execute("SET lock_timeout = '5s'")
        for id_ in range(1, ROWS + 1):
            emit(application, "customer.seen", {}, entity=("customer", id_))
        application.commit()

        assert running.result() == SyncCounts(checked=ROWS, emitted=ROWS)
        assert list_emitted(application) == list(range(1, ROWS + 1))
        gaps = "SELECT FROM outbox_events GROUP BY entity_type, entity_id HAVING max(seq) <> count(*)"
        assert application.execute(gaps).rowcount == 0
