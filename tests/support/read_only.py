"""Makes a database read-only, in the two ways that managed servers do when their disk is full."""

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from outbox_mail.testing.waiting import wait_until


@contextmanager
def make_database_read_only(database_url: str, *, end_sessions: bool = False) -> Iterator[None]:
    """Use ALTER DATABASE, which affects only the sessions that start within the block, and outlasts it for them."""
    with psycopg.connect(database_url, autocommit=True) as owner:
        alter = f"ALTER DATABASE {owner.info.dbname}"
        owner.execute(f"{alter} SET default_transaction_read_only = on".encode())
        try:
            if end_sessions:
                # Without a timeout, this returns before the sessions have ended, and a pool could still lend one.
                owner.execute(
                    """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
                        WHERE datname = current_database() AND application_name LIKE 'outbox-mail%'"""
                )
            yield
        finally:
            owner.execute(f"{alter} RESET default_transaction_read_only".encode())


@contextmanager
def make_server_read_only(database_url: str) -> Iterator[None]:
    """Use ALTER SYSTEM, which affects every session of the server as soon as it has reloaded its configuration."""
    with psycopg.connect(database_url, autocommit=True) as owner:

        def reload(value: str) -> None:
            owner.execute("SELECT pg_reload_conf()")
            wait_until(lambda: owner.execute("SHOW default_transaction_read_only").fetchone() == (value,))

        owner.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        try:
            reload("on")
            yield
        finally:
            owner.execute("ALTER SYSTEM RESET default_transaction_read_only")
            reload("off")
