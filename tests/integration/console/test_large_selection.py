"""A bulk action in the console covers every match."""

import re
from collections.abc import Callable

from outbox_mail.testing.waiting import wait_until
from tests.support.emails import Connection, insert_emails
from tests.support.fixtures.console import Browser


def test_bulk_job_covers_more_than_one_batch(connection: Connection, browse: Callable[..., Browser]) -> None:
    insert_emails(connection, 10_001, "FAILED", template="SALE")
    console = browse()

    page = console.get("/act?template=SALE&action=requeue").text

    assert "Requeue: 10,001 messages" in page
    [counted] = re.findall(r'name="counted" value="([^"]+)"', page)
    job = console.submit("/holds", "/act", action="requeue", counted=counted, reason="r", rate="0.01")
    wait_until(lambda: "1 of 10,001 processed" in console.get(job.url).text)
    console.submit("/holds", job.url.path)
    wait_until(lambda: "Stopped, with 10,000 messages left unchanged" in console.get(job.url).text)
