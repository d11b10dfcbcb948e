"""An idle relay only surveys its tables, and still notices work that nobody announces."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import psycopg
import pytest

from outbox_mail import emit
from outbox_mail.events.destinations.config import load_destinations
from outbox_mail.events.routes import register_routes
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.heartbeat import Heartbeat
from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import load_settings
from outbox_mail.testing.waiting import wait_until
from relay import channel
from relay.broker import Broker
from relay.wiring import build_relay
from tests.support.emails import insert_emails

Connection = psycopg.Connection[Any]


class RecordingBroker(Broker):
    def __init__(self) -> None:
        self.ids: list[str] = []

    def publish(self, tasks, published_at):  # noqa: ARG002
        ids = [id_ for task in tasks for id_ in task.ids]
        self.ids += ids
        return len(ids)


def wait_for_surveys(count: int) -> None:
    with mock.patch.object(channel, "survey_channel", wraps=channel.survey_channel) as survey:
        wait_until(lambda: survey.call_count >= count)


@pytest.fixture
def broker(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordingBroker]:
    """The broker of a relay that has stopped polling, and would not poll again for an hour."""
    monkeypatch.setattr("relay.housekeeping.IDLE_SECONDS", 0.05)
    monkeypatch.setattr("relay.channel._MAX_SKIP_SECONDS", 3600)
    monkeypatch.setattr("relay.channel.DORMANT_SECONDS", 0.05)
    monkeypatch.setattr("relay.heartbeat.HEARTBEAT_SECONDS", 0.05)
    settings = load_settings(database_url=database_url, relay_poll_seconds=0.05, republish_seconds=0.5)
    broker = RecordingBroker()
    relay = build_relay(settings, Signals(), broker, remote_workers=True)
    thread = threading.Thread(target=relay.run, daemon=True)
    thread.start()
    wait_for_surveys(5)
    yield broker
    relay.stop()
    thread.join()


def test_idle_relay_neither_polls_nor_reads_the_queues(broker: RecordingBroker) -> None:
    with (
        mock.patch.object(relay_queries, "take_due_rows", wraps=relay_queries.take_due_rows) as poll,
        mock.patch.object(broker, "get_oldest_publish_times", wraps=broker.get_oldest_publish_times) as read_queues,
    ):
        wait_for_surveys(10)

    assert poll.call_count == 0
    assert read_queues.call_count == 0


def test_unannounced_email_is_published_and_recovered(broker: RecordingBroker, connection: Connection) -> None:
    [id_] = insert_emails(connection, 1, to=["a@example.com"], template="T")

    wait_until(lambda: len(broker.ids) >= 2)

    assert set(broker.ids) == {str(id_)}


@pytest.mark.parametrize("sign", ["notification", "new worker"])
def test_first_destination_is_noticed(broker, connection, database_url, tmp_path, sign):
    path = tmp_path / "destinations.toml"
    path.write_text('[destinations.crm]\nurl = "https://crm.example/"\nsecrets = ["env:KEY"]\nevents = ["*"]\n')
    destinations = load_destinations(load_settings(database_url=database_url, destinations=str(path))).configs

    if sign == "notification":
        register_routes(connection, destinations)
        emit(connection, "order.paid", {}, entity=("order", 1))
    else:
        emit(connection, "order.paid", {}, entity=("order", 1))
        wait_for_surveys(5)
        register_routes(connection, destinations)
        record_heartbeat(connection, "worker", "idle")

    wait_until(lambda: broker.ids)
    assert connection.execute("SELECT destination FROM outbox_event_deliveries").fetchall() == [("crm",)]


def test_heartbeats_share_a_connection_until_it_is_lost(database_url: str, connection: Connection) -> None:
    sessions = """SELECT pid FROM pg_stat_activity
        WHERE application_name = 'outbox-mail beat progress' AND datname = current_database()"""
    heartbeat = Heartbeat("beat", database_url)
    heartbeat.write_heartbeat("scheduling")
    [(pid,)] = connection.execute(sessions).fetchall()
    heartbeat.write_heartbeat("scheduling")
    assert connection.execute(sessions).fetchall() == [(pid,)]

    connection.execute("SELECT pg_terminate_backend(%s, 30000)", [pid])
    heartbeat.write_heartbeat("scheduling")

    assert heartbeat.succeeded
    heartbeat.deregister()
    wait_until(lambda: not connection.execute(sessions).rowcount)


def test_heartbeat_fails_once_new_connections_are_refused(database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise psycopg.OperationalError("too many connections")

    monkeypatch.setattr("outbox_mail.outbox.heartbeat._RECONNECT_SECONDS", 0)
    heartbeat = Heartbeat("beat", database_url)
    heartbeat.write_heartbeat("scheduling")
    assert heartbeat.succeeded

    monkeypatch.setattr("outbox_mail.outbox.heartbeat.open_session", refuse)
    heartbeat.write_heartbeat("scheduling")

    assert heartbeat.succeeded is False
