"""``doctor`` warns before the running processes can exhaust ``max_connections``."""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import Any

import psycopg

from outbox_mail.operations.doctor import CheckResult, Severity
from outbox_mail.operations.doctor.runner import _connect, _run_database_checks
from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.settings import load_settings
from outbox_mail.testing.deployment import Deployment
from tests.system.pooler.conftest import Pgbouncer, pooler  # noqa: F401 - a fixture
from tests.logins import build_role_url


def run_check(url: str, **options: Any) -> CheckResult:
    settings = load_settings(database_url=url, **options)
    with _connect(settings) as connection:
        return next(check for check in _run_database_checks(connection, settings) if check.name == "connections")


def read_limit(connection: psycopg.Connection[Any]) -> int:
    return int(connection.execute("SHOW max_connections").fetchall()[0][0])


def test_estimate_covers_real_processes(deployment: Deployment) -> None:
    deployment.start_relay()
    deployment.start_worker("--pool=prefork", "--concurrency=2")
    deployment.start_beat()
    deployment.wait_until(lambda: len(deployment.query("SELECT FROM outbox_processes")) == 3, 120)

    check = run_check(build_role_url("worker", database_url=deployment.database_url))

    assert check.level is Severity.OK
    assert f"({2 * 4 + 1 + 3 + 5} for running processes" in check.found


def test_idle_workers_that_could_fill_the_server_are_a_warning(
    database_url: str, connection: psycopg.Connection[Any]
) -> None:
    record_heartbeat(connection, "worker", "idle", {"processes": read_limit(connection) // 4})

    check = run_check(database_url)

    assert check.level is Severity.WARNING
    assert "OUTBOX_MAIL_DATABASE_POOL_SIZE" in check.advice
    assert run_check(database_url, database_pool_size=2).level is Severity.OK
    connection.execute("UPDATE outbox_processes SET progress_at = now() - interval '1 hour'")
    assert run_check(database_url).level is Severity.OK


def test_worker_role_counts_each_connection_once(database_url: str, connection: psycopg.Connection[Any]) -> None:
    record_heartbeat(connection, "worker", "idle", {"processes": 3})
    with ExitStack() as stack:
        for name in ["shop", "outbox-mail worker"] * 10:
            stack.enter_context(psycopg.connect(database_url, application_name=name))
        check = run_check(build_role_url("worker", database_url=database_url))

    used, _limit, reserved, peak, needed, others = map(int, re.findall(r"\d+", check.found))
    assert needed == 13
    assert peak == used + 3
    assert others == used - 10
    assert others >= 12
    assert reserved >= 3


def test_role_that_cannot_list_processes_is_told(database_url: str, connection: psycopg.Connection[Any]) -> None:
    connection.execute("REVOKE ALL ON outbox_processes FROM outbox_worker")

    check = run_check(build_role_url("worker", database_url=database_url))

    assert check.level is Severity.WARNING
    assert "permission denied" in check.found


def test_worker_pools_do_not_count_behind_a_pooler(
    pooler: Pgbouncer,  # noqa: F811 - the imported fixture
    connection: psycopg.Connection[Any],
) -> None:
    record_heartbeat(connection, "worker", "idle", {"processes": read_limit(connection)})

    for is_declared in (True, False):
        check = run_check(pooler.url, transaction_pooler=is_declared)

        assert check.level is Severity.OK
        assert "pooler" in check.found
