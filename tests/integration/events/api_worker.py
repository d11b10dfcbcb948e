"""A delivery pipeline that calls a test's API function with events that carry no data."""

from contextlib import closing

import pytest

from outbox_mail.events.outbox import EVENTS
from tests.support.event_worker import Worker


@pytest.fixture
def start(connection, database_url, tmp_path, build):
    """Return a function that configures the API function, and returns the worker."""
    path = tmp_path / "destinations.toml"
    path.write_text('[destinations.erp]\nevents = ["*"]\ncall = "tests.support.api_functions:send"')
    worker = Worker(connection, database_url, path)

    def start_with(send, **keys) -> Worker:
        worker.destinations["erp"] = build(send, **keys)
        return worker

    with closing(worker.database):
        yield start_with


def sync(worker: Worker, order: str):
    """Emit an event for the order, attempt its delivery and return its id."""
    event = worker.emit("order.sync", ("order", order))
    worker.deliver(event)
    return event


def is_breaker_open(worker: Worker) -> bool:
    return bool(worker.connection.execute(f"SELECT FROM {EVENTS.holds} WHERE until IS NULL").rowcount)
