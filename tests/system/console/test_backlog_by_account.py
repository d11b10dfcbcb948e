"""A backlog is reported by account, as it is by template."""

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.status import queue_contents
from tests.support.account_states import insert_message, start_processes
from tests.support.commands import InProcessRunner
from tests.support.doctor_checks import run_database_checks
from tests.support.emails import insert_emails
from tests.support.fixtures.console import Browser
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]


@pytest.fixture
def backlog(connection: Connection) -> None:
    start_processes(connection)
    insert_emails(connection, 1400, account="florist")
    insert_emails(connection, 3, account="bakery")
    insert_emails(connection, 5)
    insert_emails(connection, 7, "SENT", account="butcher")
    for _ in range(2):
        insert_message(connection, EVENTS, "grocer")


@pytest.mark.usefixtures("backlog")
def test_status_names_the_accounts_of_its_channel(database_url: str) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url))

    assert "florist 1,400 bakery 3" in " ".join(run("status").out.split())
    assert run("status", "--json").json["pending_by_account"] == {"florist": 1400, "bakery": 3}
    assert run("events", "status", "--json").json["pending_by_account"] == {"grocer": 2}


@pytest.mark.usefixtures("backlog")
def test_doctor_names_the_accounts(database_url: str, redis_url: str) -> None:
    checks = run_database_checks(build_role_url("worker", database_url), redis_url)

    assert [check.found for check in checks if "by account" in check.name] == [
        "florist (1,400), bakery (3)",
        "grocer (2)",
    ]


@pytest.mark.usefixtures("backlog")
def test_overview_links_to_the_accounts(browse: Callable[..., Browser]) -> None:
    page = browse().get("/").text

    for path in ("accounts/florist", "accounts/grocer", "accounts"):
        assert f'href="./{path}"' in page
    assert "butcher" not in page


def test_installation_without_accounts_sees_nothing_about_them(
    connection: Connection, database_url: str, redis_url: str, browse: Callable[..., Browser]
) -> None:
    insert_emails(connection, 5)

    assert "by account" not in InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status").out
    assert "by account" not in str(run_database_checks(database_url, redis_url))
    assert "by account" not in browse().get("/").text


def test_long_backlog_is_sampled(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_contents, "_MAX_ROWS_PER_INDEX", 100)
    insert_emails(connection, 3000, "SENT", account="bakery")
    insert_emails(connection, 3000, account="florist")
    connection.execute("ANALYZE email_messages")
    rows_read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'email_messages'"

    with connection.transaction(force_rollback=True):
        [(before,)] = connection.execute(rows_read)
        backlog = queue_contents.count_pending_by_account(connection, MAIL)
        [(after,)] = connection.execute(rows_read)

    assert after - before < 600
    assert backlog.format_counts() == [("florist", "100+")]
