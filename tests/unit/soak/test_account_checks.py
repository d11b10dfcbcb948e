"""Each of the soak test's checks of accounts notices what it is meant to."""

from unittest.mock import MagicMock

import pytest

from tests.support.soak.account_checks import HEALTHY_LIMIT_SECONDS, check_accounts, check_healthy_delays
from tests.support.soak.accounts import Tenant
from tests.support.soak.event_checks import EventSummary
from tests.support.soak.faults.accounts import send_for_healthy_accounts


@pytest.mark.parametrize(
    ("token", "violations"),
    [("acme.old", {}), ("bolt.new", {"wrong_credentials": 2}), ("", {"wrong_credentials": 2})],
    ids=["its own", "another account's", "none"],
)
def test_both_servers_of_an_account_may_see_only_its_own_tokens(token: str, violations: dict[str, int]) -> None:
    tenant = Tenant("acme")

    tenant.sink.behaviour.knows_token("acme", token)
    tenant.find_refusal(token)

    assert check_accounts({"acme": tenant.token_owners}, EventSummary()).find_violations() == violations


def test_a_failed_event_of_an_account_is_a_violation() -> None:
    assert check_accounts({}, EventSummary(dead_letters=1)).find_violations() == {"events: dead_letters": 1}


@pytest.mark.parametrize(("excess_seconds", "violations"), [(0, 0), (0.1, 1)])
def test_healthy_accounts_may_not_wait_beyond_the_limit(excess_seconds: float, violations: int) -> None:
    assert len(check_healthy_delays([HEALTHY_LIMIT_SECONDS + excess_seconds])) == violations


def test_only_a_new_breaker_of_a_healthy_account_is_a_violation() -> None:
    cluster = MagicMock()
    cluster.wait_until = lambda condition, *_: condition()
    cluster.query.return_value = [("account/acme", 1), ("account/bolt", 2)]

    with pytest.raises(AssertionError, match=r"\['account/bolt'\]"):
        send_for_healthy_accounts(cluster, {("account/acme", 1)})
