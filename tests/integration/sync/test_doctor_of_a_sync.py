"""``doctor`` reports a ``Sync`` that does not match its destination, or cannot use the database."""

from __future__ import annotations

import pytest

from outbox_mail.operations.doctor import CheckResult, Severity
from outbox_mail.operations.doctor.events import check_destinations
from tests.support.downgrades import downgrade
from tests.support.stored_sync import Shop, shop

__all__ = ["shop"]


def check_sync(shop: Shop) -> CheckResult:
    [_, result] = check_destinations(shop.settings)
    assert result.name == "sync erp"
    return result


@pytest.mark.parametrize(
    ("options", "level", "text"),
    [
        ({}, Severity.OK, "customer, order, invoice"),
        ({"events": '"sync.erp.*", "*.sync"'}, Severity.OK, "customer"),
        ({"sync_name": "books"}, Severity.PROBLEM, "the Sync of books"),
        ({"events": '"sync.erp.order"'}, Severity.PROBLEM, "events of customer, invoice"),
        ({"events": '"*"'}, Severity.WARNING, 'events = ["sync.erp.*"]'),
        ({"role": "api"}, Severity.PROBLEM, "member of outbox_producer"),
        ({"role": "unknown"}, Severity.PROBLEM, "connection failed (OperationalError)"),
    ],
)
def test_settings_are_compared(shop: Shop, options: dict[str, str], level: Severity, text: str) -> None:
    shop.deploy(**options)

    result = check_sync(shop)

    assert result.level is level
    assert text in f"{result.found}. {result.advice}"


def test_missing_migration_is_a_problem(shop: Shop) -> None:
    downgrade(shop.database_url, "0022")
    shop.deploy()

    result = check_sync(shop)

    assert result.level is Severity.PROBLEM
    assert result.advice == "Run outbox-mail migrate"


def test_missing_function_is_a_problem(shop: Shop) -> None:
    shop.connection.execute("DROP FUNCTION outbox_sync_notes")
    shop.deploy()

    result = check_sync(shop)

    assert result.level is Severity.PROBLEM
    assert "migrate --roles" in result.advice
