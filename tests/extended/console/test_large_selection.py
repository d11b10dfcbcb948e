"""A bulk action in the console covers every match."""

from __future__ import annotations

import re
from collections.abc import Callable

from outbox_mail.testing.waiting import wait_until
from tests.integration.console.conftest import Browser
from tests.support.emails import Connection, insert_emails


def test_bulk_job_covers_more_than_one_batch(connection: Connection, browse: Callable[..., Browser]) -> None:
    insert_emails(connection, 10_001, template="SALE")
    console = browse()

    page = console.get("/act?template=SALE&action=cancel").text

    assert "Cancel: 10,001 messages" in page
    [counted] = re.findall(r'name="counted" value="([^"]+)"', page)
    job = console.submit("/holds", "/act", action="cancel", counted=counted, reason="r")
    wait_until(lambda: "10,001 messages cancelled" in console.get(job.url).text, seconds=240, every_seconds=0.5)
    assert connection.execute("SELECT FROM email_messages WHERE status = 'PENDING'").rowcount == 0
