"""The console's links and buttons act on what the page showed beside them."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from html import unescape
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail.constants import HELD_BY_DESTINATIONS_FILE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import list_audit_entries
from outbox_mail.operations.holds.pause_resume import list_holds, pause
from outbox_mail.operations.messages.actions import CANCEL, DISCARD, REQUEUE, apply_action
from outbox_mail.testing.waiting import wait_until
from tests.support.emails import insert_emails, read_statuses
from tests.support.failed_events import insert_failed_delivery
from tests.support.fixtures.console import Browser

Connection = psycopg.Connection[Any]
AUDIT: dict[str, Any] = {"by": "ayse", "reason": "ticket 12"}
Form = tuple[str, dict[str, str]]


@pytest.fixture
def console(browse: Callable[..., Browser]) -> Browser:
    return browse()


def insert(connection: Connection, status: str, count: int = 1, provider: str | None = None) -> set[UUID]:
    columns = {"template": "ORDER_SHIPPED", "provider": provider, "error_code": "expired"}
    return set(insert_emails(connection, count, status, **columns))


def find_action_links(html: str) -> list[str]:
    return [unescape(link) for link in re.findall(r'href="\.(/act\?[^"]*)"', html)]


def find_forms(html: str, path: str) -> list[Form]:
    """Return the URL and hidden fields of each form that posts to ``path``."""
    return [
        (unescape(url), dict(re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', body)))
        for url, body in re.findall(rf'<form method="post" action="\.+({path}[^"]*)"(.*?)</form>', html, re.DOTALL)
    ]


def submit(console: Browser, form: Form, **fields: str) -> Any:
    return console.post(form[0], data=form[1] | {"reason": "ticket 12"} | fields)


def confirm(console: Browser, connection: Connection, html: str) -> tuple[str, set[UUID]]:
    """Submit a confirmation page and return the action and the ids in the audit log."""
    [form] = find_forms(html, "/act")
    url = submit(console, form).url
    wait_until(lambda: 'data-refresh="1"' not in console.get(url).text, what="the bulk action to finish")
    entry = list_audit_entries(connection).entries[0]
    return entry.action, set(entry.message_ids)


@pytest.mark.parametrize("search", [{}, {"to": "ada@example.com"}])
def test_acting_on_listed_pending_emails_leaves_failed_ones(
    connection: Connection, console: Browser, search: dict[str, str]
) -> None:
    pending = insert(connection, "PENDING", 5)
    insert(connection, "FAILED", 6)

    [link] = find_action_links(console.submit("/messages", "/messages", status="PENDING", **search).text)

    assert confirm(console, connection, console.get(link).text) == ("cancel", pending)


def test_discarding_the_failed_list_leaves_cancelled_emails(connection: Connection, console: Browser) -> None:
    failed, [cancelled] = insert(connection, "FAILED"), insert(connection, "PENDING")
    apply_action(connection, CANCEL, cancelled, **AUDIT)

    [link] = find_action_links(console.get("/messages?status=FAILED").text)

    page = console.get(link.replace("requeue", "discard")).text
    assert confirm(console, connection, page) == ("discard", failed)


@pytest.mark.parametrize(
    ("page", "path"), [("/messages?status=FAILED", "/selection"), ("/messages/{}", "/messages/{}")]
)
def test_requeue_on_a_stale_page_does_not_send_a_discarded_email(
    connection: Connection, console: Browser, page: str, path: str
) -> None:
    [id_] = insert(connection, "FAILED")
    fields = {"action": "requeue", f"id:{id_}": "on"}
    stale = find_forms(console.get(page.format(id_)).text, path.format(id_))[0]
    apply_action(connection, DISCARD, id_, **AUDIT)

    assert submit(console, stale, **fields).status_code == 409
    assert read_statuses(connection) == {id_: "discarded"}

    current = find_forms(console.get(page.format(id_).partition("?")[0]).text, path.format(id_))[0]
    assert submit(console, current, **fields).status_code == 200
    assert read_statuses(connection) == {id_: "PENDING"}


def test_a_list_of_sent_emails_offers_no_action(connection: Connection, console: Browser) -> None:
    insert(connection, "SENT")
    insert(connection, "FAILED")

    assert find_action_links(console.get("/messages?status=SENT").text) == []


def test_a_mixed_list_offers_each_status_within_the_listed_period(connection: Connection, console: Browser) -> None:
    insert(connection, "FAILED")
    connection.execute("UPDATE email_messages SET created_at = now() - interval '2 days'")
    failed, pending = insert(connection, "FAILED"), insert(connection, "PENDING")

    pages = [console.get(link).text for link in find_action_links(console.get("/messages?since=1h").text)]

    assert dict(confirm(console, connection, page) for page in pages) == {"requeue": failed, "cancel": pending}


def test_a_failure_group_keeps_its_provider(connection: Connection, console: Browser) -> None:
    groups = [insert(connection, "FAILED", count, name) for count, name in ((3, None), (2, "smtp"), (1, "ses"))]

    links = find_action_links(console.get("/failures").text)

    assert [confirm(console, connection, console.get(link).text)[1] for link in links] == groups


@pytest.mark.parametrize(
    "query", ["status=SENT", "status=PENDING&action=requeue", "tag=vip", "template=", "search=", "tempalte=X"]
)
def test_a_condition_that_cannot_be_applied_is_an_error(console: Browser, query: str) -> None:
    assert console.get(f"/act?{query}").status_code == 400


def test_a_rejected_confirmation_keeps_its_action(connection: Connection, console: Browser) -> None:
    failed = insert(connection, "FAILED")
    [form] = find_forms(console.get("/act?action=discard").text, "/act")

    assert confirm(console, connection, submit(console, form, rate="fast").text) == ("discard", failed)


def test_a_confirmation_is_valid_once_and_for_one_action(connection: Connection, console: Browser) -> None:
    insert(connection, "FAILED")
    [other] = find_forms(console.get("/act?action=discard").text, "/act")
    assert submit(console, other, action="requeue").status_code == 404

    page = console.get("/act").text
    confirm(console, connection, page)
    assert submit(console, *find_forms(page, "/act")).status_code == 404


def test_skip_on_a_stale_page_does_not_cancel_a_requeued_event(connection: Connection, console: Browser) -> None:
    id_ = insert_failed_delivery(connection)
    apply_action(connection, REQUEUE, id_, outbox=EVENTS, **AUDIT)

    response = console.submit("/holds", "/destinations/erp", id=str(id_), action="skip", reason="ticket 12")

    assert response.status_code == 409
    assert connection.execute("SELECT status FROM outbox_event_deliveries").fetchall() == [("PENDING",)]


@pytest.mark.parametrize(
    ("outbox", "scope", "starts_in_days", "clicked"),
    [
        pytest.param(MAIL, "template", (None, 1), 1, id="plan beside a pause"),
        pytest.param(MAIL, "template", (None, 0), 0, id="pause during maintenance"),
        pytest.param(EVENTS, "provider", (1, 2, 3), 1, id="one of three plans"),
        pytest.param(EVENTS, "type", (None, 1), 0, id="event type"),
    ],
)
def test_a_button_removes_only_its_own_hold(
    connection: Connection, console: Browser, *, outbox: Any, scope: str, starts_in_days: Any, clicked: int
) -> None:
    holds = [
        pause(connection, scope, "X", starts=None if days is None else timedelta(days), outbox=outbox, **AUDIT)
        for days in starts_in_days
    ]

    submit(console, find_forms(console.get("/holds").text, "/holds/resume")[clicked])

    del holds[clicked]
    assert list_holds(connection, outbox) == holds


def test_removing_an_expired_pause_keeps_the_plan(connection: Connection, console: Browser) -> None:
    pause(connection, "all", **AUDIT)
    connection.execute("UPDATE outbox_holds SET until = now()")
    plan = pause(connection, "all", starts=timedelta(days=1), **AUDIT)

    submit(console, find_forms(console.get("/holds").text, "/holds/resume")[0])

    assert list_holds(connection) == [plan]


def test_a_stale_button_does_not_lift_a_newer_pause(connection: Connection, console: Browser) -> None:
    pause(connection, "all", **AUDIT)
    [form] = find_forms(console.get("/holds").text, "/holds/resume")
    connection.execute("UPDATE outbox_holds SET until = now()")
    newer = pause(connection, "all", **AUDIT)

    assert submit(console, form).status_code == 404
    assert list_holds(connection) == [newer]


def test_a_window_from_the_destinations_file_has_no_cancel_button(connection: Connection, console: Browser) -> None:
    pause(
        connection,
        "provider",
        "erp",
        starts=timedelta(days=1),
        by=HELD_BY_DESTINATIONS_FILE,
        reason="weekly",
        outbox=EVENTS,
    )

    assert find_forms(console.get("/holds").text, "/holds/resume") == []


@pytest.mark.parametrize("path", ["/holds", "/holds/change"])
def test_a_name_with_the_default_scope_is_an_error(connection: Connection, console: Browser, path: str) -> None:
    response = console.submit("/holds", path, scope="all", value="ORDER_SHIPPED", reason="wrong prices")

    assert response.status_code == 400
    assert list_holds(connection) == []


def test_changing_a_plan_leaves_the_pause_on_its_target(connection: Connection, console: Browser) -> None:
    pause(connection, "all", **AUDIT)
    pause(connection, "all", starts=datetime(2199, 1, 1, 22, tzinfo=UTC), **AUDIT)
    fields = {"scope": "all", "reason": "new disks", "until": "2199-01-01T23:00"}

    assert console.submit("/holds", "/holds/change", **fields, repeat="Sun 22:00-23:00").status_code == 400
    console.submit("/holds", "/holds/change", **fields, **{"from": "2199-01-01T22:00"})

    assert [hold.until for hold in list_holds(connection)] == [None, datetime(2199, 1, 1, 23, tzinfo=UTC)]
