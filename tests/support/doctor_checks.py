"""Runs the database checks of ``outbox-mail doctor``."""

from __future__ import annotations

from outbox_mail.operations.doctor import CheckResult
from outbox_mail.operations.doctor.runner import _connect, _run_database_checks
from outbox_mail.settings import load_settings


def run_database_checks(url: str, redis_url: str) -> list[CheckResult]:
    settings = load_settings(database_url=url, broker_url=redis_url)
    with _connect(settings) as connection:
        return list(_run_database_checks(connection, settings))


def filter_denied(checks: list[CheckResult]) -> list[CheckResult]:
    return [check for check in checks if "permission denied" in str(check)]
