"""The backend leaves Django's database connections as it found them."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Thread
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from asgiref.sync import sync_to_async
from celery import Celery
from django.core.mail import EmailMessage
from django.core.management import BaseCommand, call_command
from django.core.signals import request_finished, request_started
from django.db import DatabaseError, connections, transaction
from django.db.backends.signals import connection_created

from outbox_mail.django import EmailBackend
from outbox_mail.testing.enqueued_messages import list_enqueued_messages
from tests.support.django_messages import build_message
from tests.support.handles import django_connection

Connection = psycopg.Connection[Any]
Send = Callable[[], object]

POOL_SIZE = 2


class Databases:
    """Gives every thread its own Django connection to the test database, and records those that connect."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self.settings = model.settings_dict | {"AUTOCOMMIT": True}
        self.used: list[Any] = []

    def create_connection(self, alias: str) -> Any:
        return type(self.model)(self.settings, alias)

    def record(self, connection: Any, **_: object) -> None:
        self.used.append(connection)

    def count_open(self) -> int:
        return len({each for each in self.used if each.connection is not None})

    def use_pool(self) -> None:
        # Nothing waits for this timeout unless a connection has leaked.
        self.settings["OPTIONS"] = {"pool": {"min_size": POOL_SIZE, "timeout": 30}}

    def close(self) -> None:
        for each in self.used:
            each.inc_thread_sharing()
            each.close()
        if "pool" in self.settings["OPTIONS"]:
            for alias in {each.alias for each in self.used}:
                self.create_connection(alias).close_pool()
        for alias in ("default", "mail"):
            with suppress(AttributeError):
                del connections[alias]


@pytest.fixture(params=["plain", "persistent", "pool"])
def databases(request: pytest.FixtureRequest, database_url: str, connection: Connection) -> Iterator[Databases]:
    with ExitStack() as stack:
        databases = Databases(stack.enter_context(django_connection(database_url)))
        if request.param == "pool":
            databases.use_pool()
        elif request.param == "persistent":
            databases.settings["CONN_MAX_AGE"] = None
        stack.enter_context(patch.dict(connections.settings, default=databases.settings, mail=databases.settings))
        stack.enter_context(patch.object(connections, "create_connection", databases.create_connection))
        connection_created.connect(databases.record)
        stack.callback(connection_created.disconnect, databases.record)
        stack.callback(databases.close)
        # Another test may have left a connection object with other settings in this thread.
        connections["default"] = databases.create_connection("default")
        yield databases


def send(**options: Any) -> int:
    return EmailBackend(**options).send_messages([build_message()])


def run_in_thread(function: Send) -> None:
    thread = Thread(target=function)
    thread.start()
    thread.join()


def run_in_executor(function: Send) -> None:
    with ThreadPoolExecutor(1) as executor:
        executor.submit(function).result()


def run_in_sync_to_async(function: Send) -> None:
    asyncio.run(sync_to_async(function, thread_sensitive=False)())


def run_in_event_loop(function: Send) -> None:
    async def call() -> None:
        function()

    asyncio.run(call())


def run_in_request(function: Send) -> None:
    request_started.send(sender=None, environ={})
    function()
    request_finished.send(sender=None)


def run_in_command(function: Send) -> None:
    class Command(BaseCommand):
        def handle(self, **_: object) -> None:
            function()

    call_command(Command(), skip_checks=True)


def run_in_celery_task(function: Send) -> None:
    with Celery(set_as_current=False, fixups=[]) as app:

        @app.task(shared=False)
        def call() -> None:
            function()

        call.apply(throw=True)


def run_in_log_handler(function: Send) -> None:
    handler = logging.Handler()
    with patch.object(handler, "emit", lambda _record: function()):
        handler.handle(logging.makeLogRecord({}))


def test_more_threads_than_pooled_connections_can_send(databases: Databases, connection: Connection) -> None:
    for _ in range(POOL_SIZE + 1):
        message = EmailMessage("Order", "Thank you", to=["ada@example.com"], connection=EmailBackend())
        run_in_thread(message.send)
        assert databases.count_open() == 0

    assert len(list_enqueued_messages(connection)) == POOL_SIZE + 1


def test_no_caller_is_left_with_an_open_connection(databases: Databases, connection: Connection) -> None:
    runners = [
        run_in_executor,
        run_in_sync_to_async,
        run_in_event_loop,
        run_in_request,
        run_in_command,
        run_in_celery_task,
        run_in_log_handler,
    ]

    for run in runners:
        run(send)
        assert databases.count_open() == 0, run.__name__

    assert len(list_enqueued_messages(connection)) == len(runners)


def test_failed_write_closes_the_connection(databases: Databases) -> None:
    with patch("outbox_mail.django.email_backend.write_rows", lambda own, *_: own.cursor().execute("SELECT 1 / 0")):
        with pytest.raises(DatabaseError):
            send()
        assert databases.count_open() == 0

        assert send(fail_silently=True) == 0
        assert databases.count_open() == 0


@pytest.mark.usefixtures("databases")
def test_open_connection_stays_open() -> None:
    connections["default"].ensure_connection()
    session = connections["default"].connection

    send()

    assert connections["default"].connection is session
    assert not session.closed


@pytest.mark.quick
@pytest.mark.usefixtures("databases")
@pytest.mark.parametrize("commits", [True, False])
def test_atomic_block_decides_whether_the_email_is_sent(connection: Connection, commits: bool) -> None:
    with transaction.atomic():
        send()
        transaction.set_rollback(not commits)

    assert len(list_enqueued_messages(connection)) == int(commits)


@pytest.mark.parametrize("fail_silently", [False, True])
def test_email_can_begin_a_transaction_without_autocommit(
    databases: Databases, connection: Connection, fail_silently: bool
) -> None:
    databases.settings["AUTOCOMMIT"] = False

    send(fail_silently=fail_silently)
    transaction.rollback()
    connections["default"].close()
    assert list_enqueued_messages(connection) == []

    send(fail_silently=fail_silently)
    transaction.commit()
    assert len(list_enqueued_messages(connection)) == 1


def test_async_code_and_error_reports_commit_without_autocommit(databases: Databases, connection: Connection) -> None:
    databases.settings["AUTOCOMMIT"] = False

    run_in_event_loop(send)
    run_in_log_handler(send)

    assert databases.count_open() == 0
    assert len(list_enqueued_messages(connection)) == 2


@pytest.mark.usefixtures("databases")
def test_transaction_on_another_database_leaves_the_outbox_connection_closed() -> None:
    with transaction.atomic():
        send(using="mail")

    assert connections["mail"].connection is None
