"""Addresses that viewers must not see."""

from collections.abc import Callable
from pathlib import Path

import pytest

from outbox_mail.console.auth import AccessPolicy
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.holds.pause_resume import pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.templates.versions import push_templates
from tests.support.emails import Connection
from tests.support.event_routes import configure, emit_and_route, set_workers
from tests.support.fixtures.console import Browser

pytestmark = pytest.mark.quick

Browse = Callable[..., Browser]
ADA = "ada@example.com"


def test_viewer_sees_no_address_in_a_reason(connection: Connection, browse: Browse, tmp_path: Path) -> None:
    reason = f"ticket 4711 from {ADA}"
    pause(connection, HoldScope.TEMPLATE, "ORDER_SHIPPED", by="ayse", reason=reason)
    pause(connection, HoldScope.PROVIDER, "console", by="ayse", reason=reason)
    set_workers(connection, configure("erp"))
    emit_and_route(connection)
    pause(connection, HoldScope.PROVIDER, "erp", by="ayse", reason=reason, outbox=EVENTS)
    (tmp_path / "WELCOME").mkdir()
    for name in ("subject.txt", "body.txt"):
        (tmp_path / "WELCOME" / name).write_text("Hello")
    push_templates(connection, tmp_path, by="ayse", reason=reason)
    viewer, operator = browse(AccessPolicy()), browse()

    for path in ("/", "/status.json", "/holds", "/providers", "/templates/WELCOME", "/journal"):
        page = viewer.get(path).text
        assert "ticket 4711" in page, path
        assert f"from {ADA}" not in page, path
    for path in ("/holds", "/templates/WELCOME"):
        assert reason in operator.get(path).text, path
