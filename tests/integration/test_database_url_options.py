"""Options in the database URL override the defaults of every kind of connection."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlencode

import psycopg
import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.transactions import ConsumerConnectionPool
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import load_settings

OPTIONS = {
    "connect_timeout": "21",
    "application_name": "shop",
    "keepalives": "0",
    "keepalives_idle": "71",
    "keepalives_interval": "72",
    "keepalives_count": "7",
    "tcp_user_timeout": "73000",
    "target_session_attrs": "read-write",
}


@contextmanager
def connect(kind: str, url: str) -> Iterator[psycopg.Connection[Any]]:
    if kind == "session":
        with open_session(url, part="test", connect_seconds=10, tcp_user_timeout=2000) as session:
            yield session
    elif kind == "consumer":
        with closing(ConsumerConnectionPool(url, user="test")) as pool, pool.begin(Deadline.after(3600)) as connection:
            yield connection
    else:
        with (
            closing(Database(url, Signals(), process="test", pool_size=1, timeout_seconds=10)) as database,
            database.connection() if kind == "pool" else database.dedicated_connection() as connection,
        ):
            yield connection


@pytest.mark.parametrize("kind", ["session", "pool", "dedicated", "consumer"])
def test_url_options_override_defaults(database_url: str, kind: str) -> None:
    query = urlencode(OPTIONS | {"options": "-cstatement_timeout=37s", "client_encoding": "LATIN1"})
    with connect(kind, f"{database_url}?{query}") as connection:
        assert connection.info.get_parameters().items() >= OPTIONS.items()
        assert connection.execute("SHOW statement_timeout").fetchone() == ("37s",)
        assert connection.execute("SELECT 'ş'").fetchone() == ("ş",)


def test_url_cannot_change_the_isolation_level_of_workers(database_url: str) -> None:
    with connect("pool", f"{database_url}?options=-cdefault_transaction_isolation%3Dserializable") as connection:
        assert connection.execute("SHOW transaction_isolation").fetchone() == ("read committed",)


@pytest.mark.parametrize(("seconds", "allowed"), [(20, [20]), (600, range(30, 61)), (0, range(30, 61))])
def test_consumer_connects_within_its_deadline(database_url: str, seconds: int, allowed: range) -> None:
    async def read_timeout() -> int:
        with closing(ConsumerConnectionPool(f"{database_url}?connect_timeout={seconds}", user="test")) as pool:
            async with pool.begin_async(Deadline.after(60)) as connection:
                return int(connection.info.get_parameters()["connect_timeout"])

    assert asyncio.run(read_timeout()) in allowed


@pytest.mark.parametrize("option", ["connect_timeout=2s", "connect_timeout=", "keepalives=true"])
def test_invalid_number_is_named_at_startup(option: str) -> None:
    with pytest.raises(ConfigurationError, match=option.partition("=")[0]):
        load_settings(database_url=f"postgresql:///shop?{option}")
