"""Rules of the failure policy for situations that the simulation does not model."""

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.outbox.deliver.classify import classify_error
from outbox_mail.outbox.policy.failures import FailurePolicy
from outbox_mail.outbox.policy.model import ProbePolicy, ProviderRecord
from tests.circuits import make_attempt

NOW = 1000.0
REFUSED = classify_error(ProviderError("smtp_connect_failed", "refused", error_class=ErrorClass.UNAVAILABLE))


@pytest.mark.parametrize(("idle_seconds", "admitted"), [(0.1, True), (5, False)])
def test_worker_without_connections_does_not_stop_one_that_is_sending(idle_seconds, admitted):
    policy, record = FailurePolicy(ProbePolicy(), 5), ProviderRecord(accepted_at=NOW - idle_seconds)
    for _ in range(11):
        record = policy.evaluate_failure(REFUSED, make_attempt(), record, NOW)[1].record

    assert (policy.try_admit_message(make_attempt(), record, NOW) is not None) is admitted
