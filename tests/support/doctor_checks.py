"""Runs the database checks of ``outbox-mail doctor``."""

from typing import Any
from urllib.parse import quote

import psycopg
from pydantic import SecretStr

from outbox_mail.operations.doctor import CheckResult, examine
from outbox_mail.operations.doctor.runner import _connect, _run_database_checks
from outbox_mail.settings import Settings, load_settings


def run_database_checks(url: str, redis_url: str) -> list[CheckResult]:
    settings = load_settings(database_url=url, broker_url=redis_url)
    with _connect(settings) as connection:
        return list(_run_database_checks(connection, settings))


def filter_denied(checks: list[CheckResult]) -> list[CheckResult]:
    return [check for check in checks if "permission denied" in str(check)]


def run_connections_check(url: str, **options: Any) -> CheckResult:
    settings = load_settings(database_url=url, **options)
    with _connect(settings) as connection:
        return next(check for check in _run_database_checks(connection, settings) if check.name == "connections")


def run_pooler_check(url: str) -> CheckResult:
    settings = load_settings(database_url=url, transaction_pooler=True)
    with _connect(settings) as connection:
        return next(check for check in _run_database_checks(connection, settings) if check.name == "pooler")


def read_connection_limit(connection: psycopg.Connection[Any]) -> int:
    return int(connection.execute("SHOW max_connections").fetchall()[0][0])


def run_session_checks(url: str, *, pooler: bool = False, **session: str) -> dict[str, CheckResult]:
    """Run the session checks with these settings and return the findings."""
    options = quote(" ".join(f"-c {name}={value}" for name, value in session.items()))
    settings: Settings = load_settings(database_url=f"{url}?options={options}", transaction_pooler=pooler)
    settings = settings.model_copy(update={"broker_url": SecretStr("redis://127.0.0.1:1/0")})
    return {check.name: check for check in examine(settings)}
