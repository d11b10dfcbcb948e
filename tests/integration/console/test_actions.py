"""Console pages, forms and their permissions."""

import re
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urljoin

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.console import token_store
from outbox_mail.console.auth import AccessPolicy
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.snapshots import save_snapshot
from outbox_mail.mail.templates.storage.version import build_snapshot
from outbox_mail.operations.audit_log import list_audit_entries
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import UserRegistry, hash_password
from outbox_mail.operations.holds.pause_resume import list_holds, pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.templates.versions import push_templates
from outbox_mail.testing.waiting import wait_until
from tests.support.emails import insert_email
from tests.support.fixtures.console import Browser

Browse = Callable[..., Browser]
Connection = psycopg.Connection[Any]


def insert_failed(connection: Connection, to: str = "ada@example.com", template: str = "ORDER_SHIPPED") -> str:
    error = {"error_code": "parameter_missing", "error_message": "parameters.carrier: missing"}
    return str(insert_email(connection, "FAILED", to=[to], template=template, **error))


@pytest.mark.quick
def test_failure_group_is_requeued_and_audited(connection: Connection, browse: Browse) -> None:
    ids = {insert_failed(connection) for _ in range(3)}
    other = insert_failed(connection, template="ORDER_CONFIRMED")
    console = browse()

    (link,) = re.findall(r'href="\.(/act\?[^"]*ORDER_SHIPPED[^"]*)"', console.get("/failures").text)
    link = link.replace("&amp;", "&")
    dry_run = console.get(link).text
    assert "3 messages" in dry_run
    (counted,) = re.findall(r'name="counted" value="([^"]+)"', dry_run)
    later = insert_failed(connection)
    page = console.submit(link, link, action="requeue", counted=counted, reason="the carrier is there", rate="1000")
    wait_until(lambda: "3 messages requeued" in console.get(page.url).text, what="the work to end")

    statuses = dict(connection.execute("SELECT id::text, status FROM email_messages").fetchall())
    assert statuses == {**dict.fromkeys(ids, "PENDING"), other: "FAILED", later: "FAILED"}
    (entry,) = list_audit_entries(connection).entries
    assert entry.done_by == "ayse"
    assert entry.reason == "the carrier is there"
    assert entry.messages == 3


def test_running_job_is_linked_from_other_pages(connection: Connection, browse: Browse) -> None:
    for _ in range(2):
        insert_failed(connection)
    console = browse()
    link = "/act?template=ORDER_SHIPPED"
    (counted,) = re.findall(r'name="counted" value="([^"]+)"', console.get(link).text)
    run = console.submit(link, link, action="requeue", counted=counted, reason="fixed", rate="0.01").url.path

    assert f'href=".{run}"' in console.get("/journal").text

    console.submit(run, run)
    wait_until(lambda: "Stopped" in console.get(run).text, what="the work to end")
    assert f'href=".{run}"' not in console.get("/journal").text


def test_job_can_be_stopped_after_its_token_has_expired(
    connection: Connection, browse: Browse, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(10):
        insert_failed(connection)
    console = browse()
    link = "/act?template=ORDER_SHIPPED"
    (counted,) = re.findall(r'name="counted" value="([^"]+)"', console.get(link).text)
    run = console.submit(link, link, action="requeue", counted=counted, reason="fixed", rate="0.01").url.path
    an_hour_later = SimpleNamespace(monotonic=lambda: time.monotonic() + token_store.TTL_SECONDS)
    monkeypatch.setattr(token_store, "time", an_hour_later)

    assert console.get(run).status_code == 200
    console.submit(run, run)
    wait_until(lambda: "Stopped" in console.get(run).text, what="the work to end")


def test_old_template_version_can_be_viewed(connection: Connection, browse: Browse, tmp_path: Path) -> None:
    (tmp_path / "WELCOME").mkdir()
    for subject in ("Hello", "Good day"):
        (tmp_path / "WELCOME/subject.txt").write_text(subject)
        (tmp_path / "WELCOME/body.txt").write_text("Text")
        push_templates(connection, tmp_path, by="ayse", reason=subject)
    console = browse()

    assert "<strong>Good day</strong>" in console.get("/templates/WELCOME").text
    assert "<strong>Hello</strong>" in console.get("/templates/WELCOME?version=1").text
    assert console.get("/templates/WELCOME?version=3").status_code == 404


def test_template_snapshot_can_be_viewed_after_files_change(connection: Connection, browse: Browse) -> None:
    files = {"ORDER_SHIPPED/subject.txt": b"On its way", "ORDER_SHIPPED/body.txt": b"Text"}
    sent = build_snapshot("ORDER_SHIPPED", "en", files)
    save_snapshot(connection, sent)
    console = browse()

    assert f"?version={sent.id}" in console.get("/templates/ORDER_SHIPPED").text
    assert "<strong>On its way</strong>" in console.get(f"/templates/ORDER_SHIPPED?version={sent.id}").text
    assert console.get(f"/templates/ORDER_CONFIRMED?version={sent.id}").status_code == 404


def test_times_use_browser_time_zone(connection: Connection, browse: Browse) -> None:
    id_ = insert_failed(connection)
    connection.execute("UPDATE email_messages SET failed_at = '2026-07-01 22:00:00Z' WHERE id = %s", [id_])
    console = browse()
    assert "2026-07-01 22:00:00" in console.get(f"/messages/{id_}").text

    console.cookies.set("zone", "Europe/Istanbul")

    assert "2026-07-02 01:00:00" in console.get(f"/messages/{id_}").text
    planned = console.submit("/holds", "/holds", scope="all", reason="x", **{"from": "2100-07-01T22:00"}).text
    assert "is paused from 2100-07-01 22:00:00 Europe/Istanbul" in planned
    assert list_holds(connection)[0].starts_at == datetime(2100, 7, 1, 19, tzinfo=UTC)

    console.cookies.set("zone", "../Nowhere")
    assert "Time zone: UTC" in console.get("/").text


def test_blocked_email_links_to_head_of_ordering_key(connection: Connection, browse: Browse) -> None:
    first = insert_email(connection, template="REMINDER", ordering_key="k")
    second = insert_email(connection, template="CODE", ordering_key="k", hold_id=0)

    assert f'<a href="../messages/{first}">' in browse().get(f"/messages/{second}").text


def test_address_search_keeps_address_out_of_urls(connection: Connection, browse: Browse) -> None:
    id_ = insert_failed(connection)
    insert_failed(connection, to="grace@example.com")

    found = browse().submit("/messages", "/messages", to="ada@example.com")

    assert id_ in found.text
    assert "grace@example.com" not in found.text
    assert "example.com" not in str(found.url)


def test_links_and_forms_keep_path_prefix(connection: Connection, browse: Browse, root: Path) -> None:
    # Only an email that can be rendered has a resend form.
    sample = Templates([root / "examples/shop/templates"]).get_manifest("ORDER_SHIPPED").samples["default"]
    id_ = insert_email(connection, "FAILED", template="ORDER_SHIPPED", parameters=dict(sample))
    pause(connection, HoldScope.TEMPLATE, "ORDER_CONFIRMED", by="ayse", reason="wrong prices")
    console = browse(below="/ops/mail")
    found, seen = {"/ops/mail/"}, dict[str, int]()

    while left := found - seen.keys():
        for path in left:
            page = console.get(urljoin(str(console.base_url), path))
            seen[path] = page.status_code
            if "<nav" in page.text:
                links = re.findall(r'(?:href|src|action)="([^"?#]+)', page.text)
                found |= {urljoin(path, link) for link in links}

    assert {f"/ops/mail/{page}" for page in ("style.css", "journal", "person", f"messages/{id_}")} <= seen.keys()
    # These routes accept only POST.
    forms = ["holds/change", "holds/resume", "selection", "suppressions/add"]
    forms += [f"messages/{id_}/{action}" for action in ("resend", "parameters", "download")]
    others = {f"/ops/mail/{form}": 405 for form in forms}
    assert {path: status for path, status in seen.items() if status != 200} == others
    assert "ada@example.com" in console.submit("/messages", "/messages", to="ada@example.com").text


def test_a_search_by_address_may_be_widened_to_any_time(connection: Connection, browse: Browse) -> None:
    id_ = insert_failed(connection)
    connection.execute("UPDATE email_messages SET failed_at = now() - interval '2 days' WHERE id = %s", [id_])
    console = browse()
    found = console.submit("/messages", "/messages", to="ada@example.com", status="FAILED", since="1h")

    assert "0 messages" in console.get("/act", params=found.url.params).text
    assert "1 message" in console.get("/act", params=found.url.params.set("since", "")).text


def test_cross_site_form_is_rejected(connection: Connection, browse: Browse) -> None:
    console = browse()
    fields = {"scope": "all", "reason": "x"}
    (token,) = set(re.findall(r'name="csrf" value="([0-9a-f]+)"', console.get("/holds").text))

    for headers, sent in (
        ({}, fields),
        ({}, fields | {"csrf": "0" * 64}),
        ({"Origin": "https://evil.example"}, fields | {"csrf": token}),
        ({"Sec-Fetch-Site": "cross-site"}, fields | {"csrf": token}),
    ):
        assert console.post("/holds", data=sent, headers=headers).status_code == 403
    assert not list_holds(connection)

    assert "All email and event delivery is paused" in console.post("/holds", data=fields | {"csrf": token}).text
    assert [hold.held_by for hold in list_holds(connection)] == ["ayse"]


def test_every_form_has_csrf_protection(browse: Browse) -> None:
    console = browse()
    (token,) = set(re.findall(r'name="csrf" value="([0-9a-f]+)"', console.get("/holds").text))
    routes = [route for route in console.app.routes if "POST" in route.methods]
    assert len(routes) > 8

    for route in routes:
        path = re.sub(r"{[^}]+}", "x", route.path)
        for headers, sent in (({}, {}), ({"Sec-Fetch-Site": "same-site"}, {"csrf": token})):
            assert "came from another site" in console.post(path, data=sent, headers=headers).text, path


def test_role_limits_page_access(connection: Connection, browse: Browse) -> None:
    id_ = insert_failed(connection)
    pause(connection, "tag", "ada@example.com", by="ayse", reason="a dispute")
    passwords = {role: (role, hash_password(f"password of {role}")) for role in Role}
    console = browse(AccessPolicy(users=UserRegistry({str(role): entry for role, entry in passwords.items()})))
    needs = {
        "/": Role.VIEWER,
        "/holds": Role.VIEWER,
        "/failures": Role.VIEWER,
        f"/messages/{id_}": Role.SUPPORT,
        "/act?template=ORDER_SHIPPED": Role.OPERATOR,
    }

    for role in Role:
        for path, needed in needs.items():
            answer = console.get(path, auth=(role, f"password of {role}"))
            assert answer.status_code == (200 if role.includes(needed) else 403), (role, path)
            assert role is not Role.VIEWER or "ada@example.com" not in answer.text


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/messages/1", 400),
        ("/messages/01902a5e-8c1f-7000-8000-000000000042", 404),
        ("/messages?search=old", 404),
        ("/messages?status=LOST", 400),
    ],
)
def test_error_page_gives_reason(browse: Browse, path: str, status: int) -> None:
    answer = browse().get(path)
    assert answer.status_code == status
    assert "Request failed" in answer.text


def test_skipping_failed_event_unblocks_entity(connection: Connection, browse: Browse) -> None:
    connection.execute(
        """INSERT INTO outbox_event_deliveries (event_id, destination, type, status, failed_at, error_code,
                ordering_key, ordering_seq)
            VALUES (gen_random_uuid(), 'erp', 'order.placed', 'FAILED', now(), 'http_422', 'erp:order:42', 1)"""
    )
    console = browse()
    assert 'href="./destinations/erp"' in console.get("/providers").text
    (id_,) = re.findall(r'name="id" value="([^"]+)"', console.get("/destinations/erp").text)

    assert (
        "The delivery was skipped."
        in console.submit("/destinations/erp", "/destinations/erp", id=id_, action="skip", reason="sent by hand").text
    )
    assert connection.execute("SELECT blocks FROM outbox_event_deliveries").fetchone() == (False,)


def test_input_mistakes_and_cancelled_maintenance_are_reported(connection: Connection, browse: Browse) -> None:
    console = browse()
    # Resuming cancels a schedule only while none of its windows is active.
    day = datetime.now(UTC) + timedelta(days=3)
    planned = {"scope": "destination", "value": "erp", "repeat": f"{day:%a} 23:00-22:00", "zone": "UTC"}
    page = console.submit("/holds", "/holds", **planned, reason="disks", force="on").text
    assert f"Each window lasts 23 h, until {day + timedelta(days=1):%a} 22:00." in page
    assert 'name="scope" value="destination"' in console.get("/holds").text
    lifted = console.submit("/holds", "/holds/resume", scope="destination", value="erp", reason="a slip").text
    assert "Planned maintenance is cancelled" in lifted

    insert_failed(connection)
    assert "mean ORDER_SHIPPED?" in console.get("/messages?template=ORDER_SHIPED").text


def test_changing_pause_end_keeps_messages_held(connection: Connection, browse: Browse) -> None:
    console = browse()
    console.submit("/holds", "/holds", scope="template", value="ORDER_SHIPPED", reason="wrong prices")

    fields = {"scope": "template", "value": "ORDER_SHIPPED", "reason": "new prices at ten", "zone": "Europe/Istanbul"}
    said = console.submit("/holds", "/holds/change", **fields, until="2999-01-01T22:00").text

    assert "is paused until 2999-01-01 19:00:00 UTC: new prices at ten" in said
    (hold,) = list_holds(connection)
    assert hold.reason == "new prices at ten"
    assert hold.active is True


def test_invalid_form_is_redisplayed_with_error_and_input(connection: Connection, browse: Browse) -> None:
    pause(connection, HoldScope.TEMPLATE, "ORDER_SHIPPED", by="ayse", reason="wrong prices")
    id_, console = insert_failed(connection), browse()
    dry_run = "/act?template=ORDER_SHIPPED"
    (counted,) = re.findall(r'name="counted" value="([^"]+)"', console.get(dry_run).text)
    (hold,) = re.findall(r'name="hold" value="([^"]+)"', console.get("/holds").text)
    typed = "a reason & more"
    planned = {"scope": "template", "value": "ORDER_SHIPPED", "from": "2100-07-01T22:00", "until": "2100-07-01T21:00"}
    for page, path, fields, status in (
        ("/holds", "/holds", planned, 400),
        ("/holds", "/holds/change", planned, 404),
        (
            "/holds",
            "/holds/resume",
            {"channel": "mail", "scope": "template", "value": "ORDER_SHIPPED", "hold": hold},
            400,
        ),
        (dry_run, dry_run, {"action": "requeue", "counted": counted, "rate": "many", "trial": "on"}, 400),
        (f"/messages/{id_}", f"/messages/{id_}", {"action": "cancel"}, 409),
    ):
        reason = typed * 30 if path == "/holds/resume" else typed
        answer = console.submit(page, path, **fields, reason=reason)

        assert answer.status_code == status, path
        (form,) = (part for part in re.findall(r"<form.*?</form>", answer.text, re.DOTALL) if "Request failed" in part)
        values = set(re.findall(r'value="([^"]*)"', form))
        kept = set(fields.values()) - {"cancel", "on", counted}
        assert {*kept, reason.replace("&", "&amp;")} <= values, path
        assert ("checked" in form) == ("trial" in fields)
        assert "a+reason" not in str(answer.url)


def test_invalid_search_is_redisplayed(browse: Browse) -> None:
    console = browse()
    for page, fields in (("/messages", {"entity": "order:"}), ("/person", {"to": "nobody at home"})):
        answer = console.submit(page, page, **fields)

        assert answer.status_code == 400
        assert "Request failed" in answer.text
        assert f'value="{next(iter(fields.values()))}"' in answer.text


def test_form_input_survives_database_outage(connection: Connection, browse: Browse) -> None:
    console = browse()
    (token,) = set(re.findall(r'name="csrf" value="([0-9a-f]+)"', console.get("/holds").text))
    connection.execute("ALTER TABLE outbox_holds RENAME TO elsewhere")
    answer = console.post("/holds", data={"scope": "all", "reason": "the shop is down", "csrf": token})
    connection.execute("ALTER TABLE elsewhere RENAME TO outbox_holds")

    assert answer.status_code == 503
    again = dict(re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', answer.text))
    assert "All email and event delivery is paused" in console.post("/holds", data=again).text
    assert [hold.reason for hold in list_holds(connection)] == ["the shop is down"]


def test_plain_email_is_shown(browse: Browse, connection: Connection) -> None:
    id_ = enqueue(connection, to="ayse@example.com", subject="<b>{{ a }}", text="<i>Hello")
    browser = browse()

    page = browser.get(f"/messages/{id_}").text

    assert "&lt;b&gt;{{ a }}" in page
    assert "&lt;i&gt;Hello" in browser.get(f"/messages/{id_}/body").text


def test_bulk_cancel_warns_about_failed_matches(connection: Connection, browse: Browse) -> None:
    insert_failed(connection)
    insert_email(connection, template="ORDER_SHIPPED")
    console = browse()
    link = "/act?template=ORDER_SHIPPED&action=cancel"

    confirmation = console.get(link).text
    (counted,) = re.findall(r'name="counted" value="([^"]+)"', confirmation)
    page = console.submit(link, link, action="cancel", counted=counted, reason="paid", rate="1000")
    wait_until(lambda: "1 message cancelled" in console.get(page.url).text, what="the work to end")

    assert "can still be requeued. Use discard" in confirmation
    assert "can still be requeued. Use discard" in console.get(page.url).text
