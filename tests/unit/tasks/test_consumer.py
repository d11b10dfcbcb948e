"""The worker's consumer when its broker is gone."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.bootsteps import CLOSE


@pytest.fixture
def consumer(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The class; importing it reads the settings."""
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://x@127.0.0.1:1/x")
    from tasks.celery_compat import Consumer

    return Consumer


class DeadConnection:
    """A connection whose remains can't be cleared away, as kombu's when messages are unacknowledged."""

    connection_errors = channel_errors = (OSError,)

    def collect(self, **_: Any) -> None:
        pass

    def close(self) -> None:
        raise AttributeError("'NoneType' object has no attribute 'hostname'")

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)


def test_a_lost_connection_that_can_not_be_cleared_away_does_not_end_the_worker(
    consumer: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    made = object.__new__(consumer)
    made.app, made.connection = Celery(set_as_current=False), DeadConnection()
    monkeypatch.setattr("celery.worker.consumer.consumer.bound_open_broker_sockets", lambda *_: None)

    made.on_connection_error_after_connected(OSError("gone"))

    assert made.connection is None
    assert "broker_connection_not_cleared" in caplog.messages


def test_the_worker_is_started_with_that_consumer(consumer: Any) -> None:
    app = Celery(set_as_current=False)
    app.config_from_object("celeryconfig")

    assert app.conf.worker_consumer == f"{consumer.__module__}:{consumer.__name__}"


def test_an_acknowledgement_on_a_lost_connection_does_not_end_the_worker(consumer: Any) -> None:
    app = Celery(broker="redis://127.0.0.1:1/0", set_as_current=False)
    app.conf.broker_channel_error_retry = True
    controller = SimpleNamespace(use_eventloop=False, consumer=None)
    made = consumer(
        lambda _: None, app=app, hostname="worker@here", controller=controller, initial_prefetch_count=1, pool=None
    )
    starts: list[int] = []

    class Blueprint:
        """Of a consumer whose loop meets what kombu raises, is restarted, and then told to stop."""

        state = None

        def start(self, _parent: Any) -> None:
            starts.append(1)
            if len(starts) == 1:
                raise AttributeError("'NoneType' object has no attribute 'hostname'")
            self.state = CLOSE

        def restart(self, _parent: Any) -> None:
            starts.append(0)

    made.blueprint = Blueprint()
    made.on_close = lambda: None
    made.connection = None

    made.start()

    assert starts == [1, 0, 1]
