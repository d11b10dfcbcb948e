"""The ``snapshot`` benchmark really holds a snapshot open."""

from contextlib import ExitStack

import psycopg
import pytest

from benchmarks import contenders, snapshot
from benchmarks.infrastructure import start_testbed

pytestmark = pytest.mark.release


def test_dead_rows_outlive_vacuum() -> None:
    with start_testbed() as testbed, ExitStack() as connections:
        snapshot._add_snapshot(contenders.service(), connections).fill(testbed, {}, 10)
        notices: list[str] = []
        with psycopg.connect(testbed.postgres.url, autocommit=True) as connection:
            connection.add_notice_handler(lambda notice: notices.append(notice.message_primary or ""))
            connection.execute("DELETE FROM email_messages")
            connection.execute("VACUUM VERBOSE email_messages")

    assert "10 are dead but not yet removable" in " ".join(notices)
