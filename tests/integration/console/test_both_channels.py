"""The console's banner, badges and audit log are true of both email and events."""

import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.types.json import Jsonb

from outbox_mail.constants import Priority
from outbox_mail.operations.events.remote_ids import (
    RemoteIdFilter,
    clear_remote_ids,
    confirm_remote_ids,
    set_remote_id,
)
from outbox_mail.runtime.wiring import build_heartbeat_details
from outbox_mail.settings import load_settings
from tests.support.emails import insert_email
from tests.support.event_routes import configure, emit_and_route, set_workers
from tests.support.failed_events import insert_failed_delivery
from tests.support.fixtures.console import Browser

Connection = psycopg.Connection[Any]
Browse = Callable[..., Browser]
AUDIT: dict[str, Any] = {"by": "ayse", "reason": "ticket 12"}
EMAIL = {"provider_url": "console:"}
REDIRECTED = EMAIL | {"redirect_to": "qa@example.com"}
EVENTS = {"destinations": "destinations.toml"}
LIVE = "Events are delivered to real destinations."


@pytest.mark.parametrize(
    ("workers", "banner"),
    [
        ([EMAIL], "Production Email is sent to real recipients."),
        ([EMAIL | EVENTS], f"Production Email is sent to real recipients. {LIVE}"),
        ([EVENTS], f"Production No running worker sends email. {LIVE}"),
        ([REDIRECTED | EVENTS], f"Not production Email is redirected to qa@example.com. {LIVE}"),
        ([REDIRECTED, EVENTS], f"Not production Email is redirected to qa@example.com. {LIVE}"),
        (
            [EVENTS | {"dry_run": True}],
            "Not production No running worker sends email. Events are marked as sent without being delivered.",
        ),
        (
            [REDIRECTED | EVENTS | {"dry_run_remote_events": True}],
            "Not production Email is redirected to qa@example.com. Events are delivered only to local destinations.",
        ),
    ],
)
def test_banner_describes_each_channel(
    connection: Connection,
    database_url: str,
    browse: Browse,
    tmp_path: Path,
    workers: list[dict[str, Any]],
    banner: str,
) -> None:
    file = tmp_path / "destinations.toml"
    file.write_text('[destinations.erp]\nurl = "http://127.0.0.1:9/events"\nevents = ["*"]\n')
    for pid, values in enumerate(workers):
        paths = {"destinations": str(file)} if "destinations" in values else {}
        connection.execute(
            "INSERT INTO outbox_processes (name, kind, host, pid, details) VALUES (%s, 'worker', 'a', %s, %s)",
            [str(pid), pid, Jsonb(build_heartbeat_details(load_settings(database_url=database_url, **values | paths)))],
        )

    [html] = re.findall(r'<p class="mode \w+">(.*?)</p>', browse().get("/holds").text, re.DOTALL)

    assert " ".join(re.sub("<.*?>", "", html).split()) == banner


def test_overview_reports_late_urgent_email(connection: Connection, browse: Browse) -> None:
    insert_email(connection, priority=Priority.HIGH, due_at=timedelta(seconds=-45))

    assert "Urgent email is late" in browse().get("/").text


@pytest.mark.parametrize("path", ["/", "/failures", "/providers"])
def test_stalled_destination_needs_attention_on_every_page(connection: Connection, browse: Browse, path: str) -> None:
    set_workers(connection, configure("erp"))
    emit_and_route(connection)
    connection.execute("UPDATE outbox_event_deliveries SET created_at = now() - interval '1 hour'")
    insert_failed_delivery(connection)
    connection.execute("UPDATE outbox_event_deliveries SET blocks = false WHERE status = 'FAILED'")

    page = browse().get(path).text

    assert "Needs attention" in page
    assert "Healthy" not in page


def test_audit_log_does_not_present_remote_ids_as_messages(connection: Connection, browse: Browse) -> None:
    set_workers(connection, configure("erp"))
    emit_and_route(connection)
    set_remote_id(connection, "erp", ("order", "1"), "SO-1", url_hash=None, **AUDIT)
    confirm_remote_ids(connection, "erp", RemoteIdFilter(), url_hash=None, **AUDIT)
    clear_remote_ids(connection, "erp", RemoteIdFilter(), **AUDIT)

    page = browse().get("/journal").text

    assert page.count("1 remote id") == 3
    assert "View message" not in page


def test_dismissed_deliveries_offer_no_skip(connection: Connection, browse: Browse) -> None:
    console, id_ = browse(), insert_failed_delivery(connection)
    assert 'value="skip"' in console.get("/events?status=FAILED").text
    console.submit("/holds", "/destinations/erp", id=str(id_), action="discard", reason="ticket 12")

    page = console.get("/events?status=DISMISSED").text

    assert 'value="requeue"' in page
    assert 'value="skip"' not in page


def test_email_filters_do_not_break_the_event_list(connection: Connection, browse: Browse) -> None:
    console = browse()
    insert_failed_delivery(connection)
    search = console.submit("/messages", "/messages", to="ada@example.com").url.query.decode()

    assert console.get(f"/events?{search}").status_code == 404
    assert "No events found" in console.get("/events?destination=(none)").text
