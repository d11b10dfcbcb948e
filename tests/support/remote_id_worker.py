"""A worker with an API destination, and checks on events that wait because of a remote id."""

from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import UUID

import pytest

from outbox_mail.events.outbox import EVENTS
from tests.support.event_worker import Connection, Worker

STALE, URL_CHANGED = "remote_id_stale", "remote_id_url_changed"
API_FILE = """
[destinations.erp]
url = "https://erp.example/{company}/"
call = "tests.support.api_functions:send"
events = ["order.*"]
after_failure = "skip"
"""


@pytest.fixture
def start_worker(connection: Connection, database_url: str, tmp_path: Path) -> Iterator[Callable[[str], Worker]]:
    """Return a function that starts a worker whose destination is the given company in the ERP."""
    workers = []

    def start(company: str) -> Worker:
        (file := tmp_path / f"{company}.toml").write_text(API_FILE.format(company=company))
        workers.append(Worker(connection, database_url, file))
        return workers[-1]

    yield start
    for each in workers:
        each.database.close()


def read_time(worker: Worker) -> str:
    [(now,)] = worker.connection.execute("SELECT clock_timestamp()")
    return now.isoformat()


def assert_waits(worker: Worker, event: UUID, code: str) -> None:
    """Assert that the delivery is postponed, and extend its short delay so that only a command can make it due."""
    started_at = read_time(worker)
    assert worker.deliver(event) is None
    postponed = worker.connection.execute(
        f"""UPDATE {EVENTS.table} SET due_at = due_at + interval '1 hour'
            WHERE event_id = %s AND due_at >= %s::timestamptz + interval '4 seconds'""",
        [event, started_at],
    )
    assert postponed.rowcount == 1
    delivery = worker.fetch(event)
    assert delivery["status"] == "PENDING"
    assert delivery["error_code"] == code
    assert delivery["attempt_count"] == 0


def is_due(worker: Worker, event: UUID) -> bool:
    query = f"SELECT FROM {EVENTS.table} WHERE event_id = %s AND due_at <= now()"
    return bool(worker.connection.execute(query, [event]).rowcount)
