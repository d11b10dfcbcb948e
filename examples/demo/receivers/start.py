"""Starts the receivers and provides their connection settings."""

from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import urlsplit

import psycopg

from examples.demo.receivers.effect_log import create_effect_table
from examples.demo.receivers.erp import Erp
from examples.demo.receivers.erp_schedule import ErpSchedule
from examples.demo.receivers.marketplace import Marketplace
from outbox_mail.embedded import PostgresServer, RedisServer
from outbox_mail.events.inbox_store import build_create_inbox_table_sql
from outbox_mail.events.signing import generate_secret
from outbox_mail.settings import ENV_PREFIX

_DATABASE: Final = "receivers"


class Receivers:
    """A context manager that runs all receivers."""

    def __init__(self, folder: Path, postgres: PostgresServer) -> None:
        """Give the marketplace a separate Redis server, so that killing the broker does not affect it."""
        self._postgres = postgres
        self._redis = RedisServer(folder / "marketplace")
        self._secret = generate_secret()
        self._exit = ExitStack()
        self.connection: psycopg.Connection[Any]
        self.erp: Erp
        self.marketplace: Marketplace
        self.erp_schedule: ErpSchedule

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            url = self._ensure_database()
            self.connection = stack.enter_context(psycopg.connect(url, autocommit=True))
            self.connection.execute(build_create_inbox_table_sql())
            create_effect_table(self.connection)
            stack.enter_context(self._redis)
            self.erp = Erp(url, self._secret)
            stack.callback(self.erp.stop)
            self.marketplace = Marketplace(self._redis.url, url)
            stack.callback(self.marketplace.finish)
            self.erp_schedule = ErpSchedule(self.erp)
            self._exit = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit.__exit__(kind, error, traceback)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for ``destinations.toml`` and the invoicing consumer."""
        stream = urlsplit(self._redis.url)
        return {
            f"{ENV_PREFIX}DESTINATIONS": str(Path(__file__).with_name("destinations.toml")),
            "ERP_URL": self.erp.url,
            "ERP_SECRET": self._secret,
            "INVOICING_DATABASE_URL": self._postgres.get_database_url(_DATABASE),
            "MARKETPLACE_URL": f"redis://{stream.hostname}:{stream.port}/0",
            "MARKETPLACE_PASSWORD": stream.password or "",
        }

    def _ensure_database(self) -> str:
        """Create the receivers' database on the shop's server if necessary, and return its URL."""
        with psycopg.connect(self._postgres.url) as connection:
            existing = connection.execute("SELECT FROM pg_database WHERE datname = %s", [_DATABASE]).fetchone()
        if existing is None:
            self._postgres.create_database(_DATABASE)
        return self._postgres.get_database_url(_DATABASE)
