"""A real worker writes per-minute delivery statistics."""

from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from outbox_mail import enqueue
from outbox_mail.operations.status.throughput import read_throughput
from tests.support.deployment import Deployment

Connection = psycopg.Connection[Any]


def test_worker_records_sent_emails(deployment: Deployment, connection: Connection) -> None:
    for to in ("ada@example.com", "bob@example.com", "refused@example.com"):
        enqueue(connection, to=to, template="HELLO", parameters={"name": "x"})
    deployment.start_relay()
    worker = deployment.start_worker()
    deployment.wait_until(
        lambda: deployment.query("SELECT count(*) FROM email_messages WHERE status IN ('SENT', 'FAILED')") == [(3,)]
    )
    # The worker flushes the remaining statistics at shutdown.
    worker.terminate()
    worker.wait()

    # The interval is a century, because a day could end between two flushes.
    rows = read_throughput(connection, since=datetime.now(UTC) - timedelta(hours=1), step_seconds=36_500 * 86_400)
    assert [(row.channel, row.provider) for row in rows] == [("mail", "smtp")]
    assert rows[0].sent == 2
    assert rows[0].failed == 1
    assert rows[0].waited_seconds is not None
    assert 0 < (rows[0].send_seconds or 0) < 60
