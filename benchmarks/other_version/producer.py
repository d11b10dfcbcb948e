"""Write the pickled requests on standard input with whichever version of the package is on ``PYTHONPATH``.

The arguments are either a bulk function and its table, or just ``enqueue`` or ``time``. This script uses only the
public API, because internal names differ between versions.
"""

import os
import pickle
import sys
import time

import psycopg
from psycopg import sql

import outbox_mail


def enqueue_each() -> None:
    """Enqueue each request in its own transaction as it arrives."""
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"]) as connection:
        while sys.stdin.buffer.peek(1):
            outbox_mail.enqueue(connection, **pickle.load(sys.stdin.buffer))
            connection.commit()


def time_each_turn() -> None:
    """Read a function's name with a list of requests, write them, and print the time in seconds. Repeat."""
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"]) as connection:
        while sys.stdin.buffer.peek(1):
            function_name, requests = pickle.load(sys.stdin.buffer)
            write = getattr(outbox_mail, function_name)
            began = time.perf_counter()
            if function_name.endswith("_many"):
                write(connection, requests)
                connection.commit()
            else:
                for request in requests:
                    write(connection, **request)
                    connection.commit()
            print(time.perf_counter() - began, flush=True)


def fill_backlog(function_name: str, table: str) -> None:
    """Write a list of requests, print the time in seconds and update the table's statistics."""
    write, requests = getattr(outbox_mail, function_name), pickle.load(sys.stdin.buffer)
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"], autocommit=True) as connection:
        began = time.perf_counter()
        write(connection, requests)
        print(time.perf_counter() - began)
        connection.execute(sql.SQL("ANALYZE {}").format(sql.Identifier(table)))


if __name__ == "__main__":
    if sys.argv[1:] == ["enqueue"]:
        enqueue_each()
    elif sys.argv[1:] == ["time"]:
        time_each_turn()
    else:
        fill_backlog(*sys.argv[1:])
