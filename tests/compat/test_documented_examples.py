"""The examples in the 0.1.0 documentation work with the current library and schema."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.testing.asked import asked_for
from tests.support.guide_provider import assert_sends_and_classifies_errors

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def sql(released: Path) -> dict[str, bytes]:
    """Return the SQL examples of the 0.1.0 documentation by name."""
    page = (released / "docs/how-to/enqueue-from-sql.md").read_text()
    found = re.findall(r"<!-- tested: (\w+) -->\n```sql\n(.*?)\n```", page, re.DOTALL)
    return {name: statement.encode() for name, statement in found}


def test_sql_examples_enqueue_their_emails(connection: psycopg.Connection[Any], sql: dict[str, bytes]) -> None:
    for statement in sql.values():
        connection.execute(statement)

    assert [message.template for message in asked_for(connection)] == [
        "ORDER_CONFIRMED",
        "PASSWORD_RESET",
        "ORDER_SHIPPED",
    ]


def test_ordering_key_is_shared_between_sql_and_enqueue(
    database_url: str, sql: dict[str, bytes], until_blocked: Callable[..., None]
) -> None:
    def follow() -> None:
        with psycopg.connect(database_url) as other:
            enqueue(other, to="ayse@example.com", template="LATER", ordering_key="order-42")

    with ThreadPoolExecutor(1) as pool, psycopg.connect(database_url) as first:
        first.execute(sql["ordered"])
        following = pool.submit(follow)
        until_blocked()
        first.commit()
        following.result()
        found = first.execute("SELECT template FROM email_messages ORDER BY ordering_seq").fetchall()

    assert found == [("ORDER_SHIPPED",), ("LATER",)]


def test_released_example_provider_sends_and_classifies_errors(released: Path) -> None:
    page = (released / "docs/how-to/add-a-provider.md").read_text()
    provider: dict[str, Any] = {}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0], provider)

    assert_sends_and_classifies_errors(provider["PigeonProvider"])
