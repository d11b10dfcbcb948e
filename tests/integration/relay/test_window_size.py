"""The relay's window follows the live workers unless ``relay_window`` is set."""

from __future__ import annotations

import pytest
from celery import Celery
from psycopg.types.json import Jsonb

from outbox_mail.constants import QUEUES, Priority
from outbox_mail.outbox.process_registry import CONSUMED_QUEUES, THREADS
from outbox_mail.settings import load_settings
from outbox_mail.testing.waiting import wait_until
from relay.backpressure import MAX_AUTOMATIC_WINDOW, PublishWindow
from relay.publisher import Publisher


def register_worker(connection, name, details, *, age_seconds=0):
    connection.execute(
        """INSERT INTO outbox_processes (name, kind, host, pid, details, progress_at)
            VALUES (%s, 'worker', 'host', 1, %s, now() - make_interval(secs => %s))""",
        [name, Jsonb(details), age_seconds],
    )


def test_running_relay_publishes_more_when_workers_join(relays, rows, connection, monkeypatch):
    monkeypatch.setattr("relay.heartbeat.HEARTBEAT_SECONDS", 0.1)
    rows.add(12_500)
    register_worker(connection, "first", {THREADS: 48})
    register_worker(connection, "dead", {THREADS: 1000}, age_seconds=3600)
    relays.start()
    wait_until(lambda: rows.count_published() == 10_000, 60)

    register_worker(connection, "second", {THREADS: 72})

    wait_until(lambda: rows.count_published() == 12_000, 60)


@pytest.mark.parametrize(
    ("workers", "changed", "expected"),
    [
        pytest.param([], {}, 10_000, id="no workers"),
        pytest.param([{THREADS: 48}] * 2, {}, 10_000, id="two workers"),
        pytest.param([{THREADS: 48}] * 20, {}, 96_000, id="twenty workers"),
        pytest.param([{}] * 20, {}, 96_000, id="earlier release"),
        pytest.param([{THREADS: 48, CONSUMED_QUEUES: [QUEUES[Priority.HIGH]]}] * 20, {}, 10_000, id="urgent only"),
        pytest.param([{THREADS: 48, CONSUMED_QUEUES: ["events.normal"]}] * 20, {}, 10_000, id="other channel"),
        pytest.param([{THREADS: 1000}] * 20, {}, MAX_AUTOMATIC_WINDOW, id="upper limit"),
        pytest.param([], {"relay_batch_size": 10_000}, 20_000, id="large batches"),
        pytest.param([{THREADS: 48}] * 20, {"relay_window": 500}, 500, id="set lower"),
        pytest.param([{THREADS: 48}] * 20, {"relay_window": 10_000}, 10_000, id="set to the default"),
    ],
)
def test_window_size(relays, workers, changed, expected):
    window = make_window(relays, relays.settings(**changed))
    window.resize([{THREADS: 500}])

    window.resize(workers)

    assert window.capacity == dict.fromkeys(Priority, expected)


def test_environment_variable_fixes_the_size(relays, monkeypatch):
    monkeypatch.setenv("OUTBOX_MAIL_RELAY_WINDOW", "10000")
    window = make_window(relays, load_settings(database_url=relays.database_url))

    window.resize([{THREADS: 960}])

    assert window.capacity[Priority.NORMAL] == 10_000


def make_window(relays, settings):
    return PublishWindow(relays.feeds[0], Publisher(Celery(set_as_current=False), timeout_seconds=1), settings)
