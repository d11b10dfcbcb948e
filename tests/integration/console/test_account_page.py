"""An account's page says whether it is sending and why not, and lets operators change that."""

import html
import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from outbox_mail import emit
from outbox_mail.console.auth import AccessPolicy
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.accounts import messages as account_messages
from outbox_mail.operations.accounts import retry as account_retry
from outbox_mail.operations.accounts.status import AccountStatus, read_account_status
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import read_users_file
from outbox_mail.operations.holds.pause_resume import list_holds, pause
from outbox_mail.outbox.records import Outbox
from tests.support.account_states import (
    hold_account,
    insert_breaker,
    insert_message,
    insert_throttle,
    name_own_provider,
    start_processes,
)
from tests.support.emails import Connection, insert_emails
from tests.support.fixtures.console import Browser
from tests.support.users_files import PROXY

Browse = Callable[..., Browser]
PAGE = "/accounts/acme"
HOUR = timedelta(hours=1)
RETRYING: dict[str, Any] = {"due_at": HOUR, "error_code": "timeout", "attempt_count": 1, "claims": 1}
both_channels = pytest.mark.parametrize("outbox", [MAIL, EVENTS], ids=["mail", "events"])


@pytest.fixture(autouse=True)
def _running(connection: Connection) -> None:
    start_processes(connection)


def read_status(connection: Connection, outbox: Outbox) -> AccountStatus:
    return read_account_status(connection, outbox, "acme", stale_seconds=60)


def read_text(response: Any) -> str:
    assert response.status_code == 200, response.text
    return html.unescape(" ".join(re.sub(r"<[^>]+>", " ", response.text).split()))


def count_by_cause(status: AccountStatus) -> dict[str, int]:
    return {wait.hold.kind if wait.hold else wait.cause: wait.messages for wait in status.waits}


def press(console: Browser, outbox: Outbox, action: str) -> Any:
    return console.submit(PAGE, PAGE, channel=outbox.name, action=action, reason="ticket 7")


@both_channels
def test_each_waiting_message_has_one_cause(connection: Connection, outbox: Outbox) -> None:
    throttle = insert_throttle(connection, outbox, name_own_provider(outbox, "acme"))
    kinds = [{}, {"published_at": timedelta(0)}, RETRYING, RETRYING | {"published_at": timedelta(0)}, {"hold_id": 0}]
    for account in ("acme", "globex"):
        for columns in (*kinds, {"send_at": HOUR, "due_at": HOUR}):
            insert_message(connection, outbox, account, **columns)
    insert_message(connection, outbox, "acme", hold_id=throttle)
    hold_account(connection, outbox, "globex")

    status = read_status(connection, outbox)

    assert status.state == "sending"
    assert count_by_cause(status) == {"pace": 1, "retry": 2, "earlier_message": 1, "queue": 2, "schedule": 1}
    assert status.waiting == 6


@both_channels
def test_state_follows_the_holds_and_processes(connection: Connection, outbox: Outbox) -> None:
    insert_breaker(connection, outbox, name_own_provider(outbox, "acme"))
    pause(connection, "account", "acme", by="ayse", reason="move", starts=HOUR, until=HOUR, outbox=outbox)
    assert read_status(connection, outbox).state == "failing"
    connection.execute("DELETE FROM outbox_processes WHERE kind = 'worker'")
    assert read_status(connection, outbox).state == "stopped"
    insert_message(connection, outbox, "acme")
    assert read_status(connection, outbox).state == "held"
    pause(connection, "all", by="ayse", reason="incident", outbox=outbox)
    assert read_status(connection, outbox).state == "paused"
    assert not read_status(connection, outbox).can_resume


@both_channels
def test_shared_holds_are_shown_only_if_they_stop_the_account(connection: Connection, outbox: Outbox) -> None:
    scope, name = ("provider", "erp") if outbox is EVENTS else ("template", "NOTE")
    insert_message(connection, outbox, "acme")
    pause(connection, scope, "other", by="ayse", reason="unrelated", outbox=outbox)
    breaker = insert_breaker(connection, outbox, "shared")
    assert count_by_cause(read_status(connection, outbox)) == {"queue": 1}

    pause(connection, scope, name, by="ayse", reason="wrong prices", outbox=outbox)
    assert read_status(connection, outbox).state == "partly_paused"

    insert_message(connection, outbox, "acme", hold_id=breaker)
    assert read_status(connection, outbox).state == "held"
    assert count_by_cause(read_status(connection, outbox)) == {"breaker": 1, "pause": 1}
    assert not read_status(connection, outbox).can_retry


def test_breaker_of_one_destination_does_not_cover_another(connection: Connection) -> None:
    hold_account(connection, EVENTS, "acme")
    insert_message(connection, EVENTS, "acme", destination="crm")

    assert count_by_cause(read_status(connection, EVENTS)) == {"breaker": 1, "queue": 1}


@both_channels
def test_host_is_never_shown_as_an_account(connection: Connection, browse: Browse, outbox: Outbox) -> None:
    host = insert_throttle(connection, outbox, name_own_provider(outbox, "@mail.example.com"))
    insert_message(connection, outbox, "acme", hold_id=host)

    for path in (PAGE, "/accounts"):
        text = read_text(browse().get(path))
        assert "Waiting for host mail.example.com" in text
        assert "@mail" not in text


def test_estimate_and_unrouted_events(connection: Connection, browse: Browse) -> None:
    insert_emails(connection, 20, "SENT", account="acme", since=timedelta(seconds=-1))
    insert_emails(connection, 100, account="acme")
    emit(connection, "order.placed", {}, entity=("order", 1), account="acme")

    text = read_text(browse().get(PAGE))

    assert "Will take about" in text
    assert "Waiting for a relay to create the deliveries 1" in text


def test_capped_count_is_reported(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account_messages, "MAX_COUNTED_ROWS", 1)
    insert_emails(connection, 3, account="globex", hold_id=0)

    assert read_status(connection, MAIL).is_partial


@both_channels
@pytest.mark.parametrize("hidden_by", ["_MAX_OWN_ROWS_SCANNED", "_MAX_FAILURES_SCANNED"])
def test_newer_messages_do_not_hide_a_failure(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, outbox: Outbox, hidden_by: str
) -> None:
    monkeypatch.setattr(account_messages, hidden_by, 1)
    failed = insert_message(connection, outbox, "acme", "FAILED")
    insert_message(connection, outbox, "acme", "FAILED", error_code="cancelled")
    insert_message(connection, outbox, "globex", "FAILED")

    assert [failure.id for failure in read_status(connection, outbox).failures] == [failed]


@pytest.mark.quick
@both_channels
def test_pause_resume_and_try_again(connection: Connection, browse: Browse, outbox: Outbox) -> None:
    hold_account(connection, outbox, "acme")
    hold_account(connection, outbox, "globex")
    retrying = insert_message(connection, outbox, "acme", **RETRYING)
    later = {
        insert_message(connection, outbox, "globex", **RETRYING),
        insert_message(connection, outbox, "acme", send_at=HOUR, due_at=HOUR),
    }
    console = browse()

    assert "is paused until it is resumed" in read_text(press(console, outbox, "pause"))
    assert read_status(connection, outbox).state == "paused"
    press(console, outbox, "resume")
    assert read_status(connection, outbox).state == "held"
    assert "will be tried again" in read_text(press(console, outbox, "retry"))

    assert read_status(connection, outbox).state == "sending"
    assert [hold.account for hold in list_holds(connection, outbox)] == ["globex"]
    assert {id_ for (id_,) in connection.execute(f"SELECT id FROM {outbox.table} WHERE due_at > now()")} == later
    entries = connection.execute(
        "SELECT action, done_by, reason, message_ids FROM outbox_journal WHERE channel = %s ORDER BY id", [outbox.name]
    ).fetchall()
    assert [entry[0] for entry in entries] == ["pause", "resume", "retry", "resume"]
    assert {entry[1:3] for entry in entries} == {("ayse", "ticket 7")}
    assert entries[2][3] == [retrying]
    assert press(console, outbox, "retry").status_code == 409


def test_try_again_says_what_it_leaves(connection: Connection, browse: Browse, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account_retry, "MAX_RETRIED_MESSAGES", 2)
    insert_emails(connection, 3, account="acme", **RETRYING)
    pause(connection, "account", "acme", by="ayse", reason="unpaid")

    text = read_text(press(browse(), MAIL, "retry"))

    assert "The delay of 1 message is unchanged" in text
    assert read_status(connection, MAIL).state == "paused"


@pytest.mark.parametrize("role", [Role.VIEWER, Role.SUPPORT])
def test_roles(connection: Connection, browse: Browse, role: Role, tmp_path: Path) -> None:
    for outbox in (MAIL, EVENTS):
        hold_account(connection, outbox, "acme")
        insert_message(connection, outbox, "acme", "FAILED")
    key = pause(connection, "ordering_key", "ada@example.com", by="ayse", reason="call ada@example.com")
    insert_message(connection, MAIL, "acme", hold_id=key.id)
    console = sign_in(browse, role, tmp_path)

    page = console.get(PAGE).text

    assert "login_refused" in page
    assert "owner@example.com" not in page
    assert ("ada@example.com" in page) is (role is Role.SUPPORT)
    assert ("Authentication failed" in page) is (role is Role.SUPPORT)
    assert "Try again now" not in page
    if role is Role.SUPPORT:
        assert press(console, MAIL, "pause").status_code == 403


def sign_in(browse: Browse, role: Role, folder: Path) -> Browser:
    """Return a client whose user has the role, as a single sign-on proxy reports it."""
    if role is Role.VIEWER:
        return browse(AccessPolicy())
    users_file = folder / "users.toml"
    users_file.write_text(PROXY)
    console = browse(AccessPolicy(users=read_users_file(users_file)), client="10.0.0.1")
    console.headers.update({"X-Forwarded-User": "sam", "X-Forwarded-Groups": "desk-1"})
    return console


def test_invalid_requests_change_nothing(connection: Connection, browse: Browse) -> None:
    insert_message(connection, MAIL, "acme")
    console = browse()
    form = {"channel": "mail", "action": "pause", "reason": "unpaid"}

    assert console.get("/accounts/nobody").status_code == 404
    assert console.get("/accounts/@mail.example.com").status_code == 400
    assert console.post(PAGE, data=form).status_code == 403
    for field in form:
        assert console.submit(PAGE, PAGE, **form | {field: ""}).status_code == 400
    assert list_holds(connection) == []


def test_search_box_and_list_find_an_account(connection: Connection, browse: Browse) -> None:
    insert_message(connection, MAIL, "acme", "SENT")
    pause(connection, "account", "globex", by="ayse", reason="unpaid", outbox=EVENTS)
    console = browse()

    assert console.submit("/", "/search", q="ACME").url.path == PAGE
    assert console.submit("/", "/search", q="globex").url.path == "/accounts/globex"
    assert 'accounts/acme"' in console.get("/accounts?name=acme").text
    assert 'accounts/globex"' in console.get("/accounts").text


@pytest.mark.parametrize("is_healthy", [True, False])
def test_overview_counts_the_held_accounts(connection: Connection, browse: Browse, is_healthy: bool) -> None:
    for outbox, account in ((MAIL, "acme"), (EVENTS, "acme"), (MAIL, "globex")):
        hold_account(connection, outbox, account)
    insert_breaker(connection, MAIL, "account/departed")
    if not is_healthy:
        pause(connection, "all", by="ayse", reason="incident")
    console = browse()

    overview, listing = (read_text(console.get(path)) for path in ("/", "/accounts"))

    assert overview.count("2 accounts are held") == 1
    assert "View held accounts" in overview
    assert "departed" not in overview
    assert "Held: 2" in listing
    assert "departed" not in listing
    holds = console.get("/status.json").json()["holds"]
    assert [hold["reason"] for hold in holds if hold["kind"] == "breaker"] == ["login_refused"] * 2


@both_channels
def test_all_failing_accounts_are_tried_again(connection: Connection, browse: Browse, outbox: Outbox) -> None:
    for account in ("acme", "globex"):
        hold_account(connection, outbox, account)
    kept = pause(connection, "account", "acme", by="ayse", reason="unpaid", outbox=outbox)
    console = browse()
    assert "2 accounts" in read_text(console.get("/holds"))

    provider = "erp" if outbox is EVENTS else "account"
    read_text(console.submit("/holds", "/holds/retry", channel=outbox.name, value=provider, reason="network fixed"))

    assert list_holds(connection, outbox) == [kept]


def test_resuming_a_failing_destination_covers_its_accounts(connection: Connection, browse: Browse) -> None:
    insert_breaker(connection, EVENTS, "erp")
    hold_account(connection, EVENTS, "acme")
    console = browse()
    [fingerprint] = re.findall(r'name="hold" value="([^"]+)"', console.get("/holds").text)

    form = {"channel": "events", "scope": "destination", "value": "erp", "hold": html.unescape(fingerprint)}
    read_text(console.submit("/holds", "/holds/resume", reason="fixed", **form))

    assert list_holds(connection, EVENTS) == []
