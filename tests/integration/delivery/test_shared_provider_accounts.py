"""The failures of accounts that share a provider."""

import pytest

from outbox_mail.errors import ErrorClass, ProviderError


@pytest.mark.parametrize(
    ("failing", "account", "status"),
    [
        pytest.param(["acme"], "bolt", "SENT", id="another account"),
        pytest.param(["acme"], None, "SENT", id="no account"),
        pytest.param([None], "bolt", "SENT", id="failures without an account"),
        pytest.param(["acme"], "acme", "PENDING", id="the same account"),
        pytest.param(["acme", "cedar"], "bolt", "SENT", id="two other accounts"),
        pytest.param(["acme", "cedar", "delta"], "bolt", "PENDING", id="an outage"),
    ],
)
def test_only_failing_accounts_are_slowed_until_many_fail(harness, failing, account, status):
    # The harness's circuit breaker opens after three failures.
    for number in range(3):
        harness.provider.fail_next(ProviderError("smtp_451", "try again later", error_class=ErrorClass.TRANSIENT))
        harness.deliver(harness.enqueue(to=f"reader@d{number}.example", account=failing[number % len(failing)]))
    slowed = harness.connection.execute(
        "UPDATE outbox_holds SET early_probe_at = now() + interval '1 hour' WHERE early_probe_at IS NOT NULL"
    )
    assert slowed.rowcount == 1
    id_ = harness.enqueue(account=account)

    harness.deliver(id_)

    assert harness.fetch_row(id_)["status"] == status
