"""An application that plays a ``CaptureHistory``, and leaves all draining and delivery to the workers.

Usage: ``python -m tests.support.store_application ORM SEED TRANSACTIONS ERP_ORIGIN FOLDER``. It prints ``READY`` when
the tables have their triggers. It is a program of its own, because Django's settings are process-wide.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import httpx2
import psycopg
lazy from django.core.management import call_command

from tests.support.capture_history import CaptureHistory, Writer
from tests.support.memory_erp import Records
from tests.support.mock_apis.served_memory_erp import fetch_records
from tests.support.unsent_events import list_unsent
lazy from tests.support.django_sync.history_cases import create_accounts
lazy from tests.support.django_sync.runner import set_up_project
lazy from tests.support.django_sync.store.erp import DjangoWriter
lazy from tests.support.sqlalchemy_store import SessionWriter, create_tables, open_async_writer
lazy from tests.support.store_worker import engine, erp

READY = "The store is ready"
_TURN_SECONDS = 0.05
_TIMEOUT_SECONDS = 60


class WorkerDelivery:
    """Only waits and reads."""

    def __init__(self, connection: psycopg.Connection[Any], client: httpx2.Client) -> None:
        self._connection, self._client = connection, client

    def allow_drain(self) -> None:
        # The pause only varies how far the workers are behind. Each comparison waits for them to finish.
        time.sleep(_TURN_SECONDS)

    allow_delivery = allow_drain

    def finish(self) -> Records:
        give_up_at = time.monotonic() + _TIMEOUT_SECONDS
        while unsent := list_unsent(self._connection):
            assert time.monotonic() < give_up_at, unsent
            time.sleep(_TURN_SECONDS)
        return fetch_records(self._client)


@contextmanager
def open_store(orm: str, database_url: str, folder: str) -> Iterator[tuple[Writer, Sequence[str]]]:
    """Create the tables and their triggers, and yield the writer and the accounts."""
    if orm.startswith("django"):
        set_up_project(folder)
        call_command("migrate", verbosity=0)
        with create_accounts() as accounts:
            yield DjangoWriter(), accounts
        return
    create_tables(erp, engine)
    if orm == "sqlalchemy":
        yield SessionWriter(engine), ()
    else:
        with open_async_writer(database_url, "asyncpg") as writer:
            yield writer, ()


def main(orm: str, seed: str, transactions: str, erp_origin: str, folder: str) -> None:
    database_url = os.environ["STORE_DATABASE_URL"]
    with (
        open_store(orm, database_url, folder) as (writer, accounts),
        psycopg.connect(database_url, autocommit=True, options="-csearch_path=outbox_mail") as connection,
        httpx2.Client(base_url=erp_origin, trust_env=False) as client,
    ):
        print(READY, flush=True)
        CaptureHistory(writer, erp, WorkerDelivery(connection, client), int(seed), accounts).play(int(transactions))


if __name__ == "__main__":
    main(*sys.argv[1:])
