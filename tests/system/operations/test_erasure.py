"""Erasure outlasts a real statement timeout."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.privacy import erasure

Connection = psycopg.Connection[Any]
Make = Callable[..., UUID]


@pytest.mark.parametrize(
    "work",
    [
        lambda connection, _: erasure.find_messages_to_erase(connection, MessageFilter(recipient="ayse@example.com")),
        lambda connection, id_: erasure.erase_messages(connection, [id_]).done,
    ],
    ids=["search", "erasure"],
)
def test_statement_timeout_does_not_abort_search_or_erasure(
    connection: Connection,
    make_message: Make,
    database_url: str,
    until_blocked: Callable[[float], None],
    work: Callable[[Connection, UUID], Sequence[UUID]],
) -> None:
    id_ = make_message("SENT")
    connection.execute("SET statement_timeout = '1s'")

    with psycopg.connect(database_url) as other, ThreadPoolExecutor(1) as pool:
        other.execute("LOCK TABLE email_messages")
        done = pool.submit(work, connection, id_)
        until_blocked(1.2)
        other.rollback()

        assert done.result(30) == [id_]
