"""Read several views of a message from one database snapshot."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from psycopg import Connection


@contextmanager
def begin_snapshot(connection: Connection[Any]) -> Iterator[None]:
    """Open a read-only transaction in which every query sees the same data, even while a worker changes it.

    The connection must not already be in a transaction.
    """
    with connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        yield
