"""Starts the receivers, and tells the service where they are."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import urlsplit

import psycopg

from examples.demo.receivers.effect_log import open_books
from examples.demo.receivers.erp import Erp
from examples.demo.receivers.erp_schedule import Day
from examples.demo.receivers.marketplace import Marketplace
from outbox_mail.embedded import PostgresServer, RedisServer
from outbox_mail.events.inbox_store import table_sql
from outbox_mail.events.signing import new_secret
from outbox_mail.settings import ENV_PREFIX

_DATABASE: Final = "receivers"


class Receivers:
    """A context: inside, all of them take events."""

    def __init__(self, folder: Path, postgres: PostgresServer) -> None:
        """The marketplace's Redis is its own: what happens to the shop's broker does not touch it."""
        self._postgres = postgres
        self._redis = RedisServer(folder / "marketplace")
        self._secret = new_secret()
        self._exit = ExitStack()
        self.connection: psycopg.Connection[Any]
        self.erp: Erp
        self.marketplace: Marketplace
        self.day: Day

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            url = self._database()
            self.connection = stack.enter_context(psycopg.connect(url, autocommit=True))
            self.connection.execute(table_sql())
            open_books(self.connection)
            stack.enter_context(self._redis)
            self.erp = Erp(url, self._secret)
            stack.callback(self.erp.stop)
            self.marketplace = Marketplace(self._redis.url, url)
            stack.callback(self.marketplace.finish)
            self.day = Day(self.erp)
            self._exit = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit.__exit__(kind, error, traceback)

    @property
    def environment(self) -> dict[str, str]:
        """What ``destinations.toml`` and the function for invoices read."""
        stream = urlsplit(self._redis.url)
        return {
            f"{ENV_PREFIX}DESTINATIONS": str(Path(__file__).with_name("destinations.toml")),
            "ERP_URL": self.erp.url,
            "ERP_SECRET": self._secret,
            "INVOICING_DATABASE_URL": self._postgres.url_for(_DATABASE),
            "MARKETPLACE_URL": f"redis://{stream.hostname}:{stream.port}/0",
            "MARKETPLACE_PASSWORD": stream.password or "",
        }

    def _database(self) -> str:
        """Theirs alone, on the shop's server."""
        with psycopg.connect(self._postgres.url) as connection:
            there = connection.execute("SELECT FROM pg_database WHERE datname = %s", [_DATABASE]).fetchone()
        if there is None:
            self._postgres.create_database(_DATABASE)
        return self._postgres.url_for(_DATABASE)
