"""The list of failed emails reads a bounded number of rows, however many emails were cancelled."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import psycopg
import pytest

from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages import search
from outbox_mail.operations.messages.actions import DISMISSED_CODES
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.outbox.status import Status
from tests.support.fixtures.console import Browser
from tests.support.query_plans import count_rows_read
from tests.support.sample_emails import insert_failed

Connection = psycopg.Connection[Any]
FAILURES = MessageFilter(status=Status.FAILED, excluded_error_codes=DISMISSED_CODES)


@pytest.fixture(autouse=True)
def _lower_scan_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "_SCAN_LIMIT", 100)


@pytest.mark.parametrize("criteria", [FAILURES, replace(FAILURES, kind="ORDER_SHIPPED")])
def test_failures_are_found_without_reading_the_cancelled_emails(
    connection: Connection, criteria: MessageFilter
) -> None:
    failed = [id_ for code in ("bounced", "denied", "expired", "timeout") for id_ in insert_failed(connection, code)]
    # A bulk action commits in batches, and each batch has its own failure time.
    for _ in range(100):
        insert_failed(connection, "cancelled", 100)
    connection.execute("ANALYZE email_messages")

    with connection.transaction(force_rollback=True):
        before = count_rows_read(connection)
        page = list_messages(connection, criteria)
        expired = list_messages(connection, MessageFilter(status=Status.FAILED, error_code="expired"))
        assert count_rows_read(connection) - before < 1000

    assert [row["id"] for row in page.messages] == failed[::-1]
    assert page.next is None
    assert [row["id"] for row in expired.messages] == [failed[2]]


def test_paging_lists_each_failure_once_when_both_kinds_are_many(connection: Connection) -> None:
    failed = insert_failed(connection, "expired", 150)
    insert_failed(connection, "cancelled", 199)
    failed += insert_failed(connection, "expired", 1)

    pages = [list_messages(connection, FAILURES)]
    while pages[-1].next:
        pages.append(list_messages(connection, FAILURES, after=pages[-1].next))

    assert [row["id"] for page in pages for row in page.messages] == failed[::-1]
    assert [page.is_cut_short for page in pages] == [True, True, False, False, False]


def test_page_says_that_more_failures_may_follow(connection: Connection, browse: Callable[..., Browser]) -> None:
    insert_failed(connection, "expired", 150)
    insert_failed(connection, "cancelled", 150)

    html = browse().get("/messages?status=FAILED").text

    assert "More may follow on the next page" in html
    assert "No messages found" not in html
