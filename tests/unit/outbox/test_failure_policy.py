"""Rules of the failure policy for situations that the simulation does not model."""

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.outbox.deliver.classify import classify_error
from outbox_mail.outbox.policy.failures import FailurePolicy
from outbox_mail.outbox.policy.model import ProbePolicy, ProviderRecord
from outbox_mail.settings import Settings
from tests.circuits import make_attempt

NOW = 1000.0
REFUSED = classify_error(ProviderError("smtp_connect_failed", "refused", error_class=ErrorClass.UNAVAILABLE))


@pytest.mark.parametrize(("idle_seconds", "admitted"), [(0.1, True), (5, False)])
def test_worker_without_connections_does_not_stop_one_that_is_sending(idle_seconds, admitted):
    policy, record = FailurePolicy(ProbePolicy(), 5), ProviderRecord(accepted_at=NOW - idle_seconds)
    for _ in range(11):
        record = policy.evaluate_failure(REFUSED, make_attempt(), record, NOW)[1].record

    assert (policy.try_admit_message(make_attempt(), record, NOW) is not None) is admitted


def test_the_schedule_setting_describes_the_delays_after_lost_responses():
    def list_delays(error_class):
        failure = classify_error(ProviderError("error", "failed", error_class=error_class))
        policy, attempts = FailurePolicy(ProbePolicy(), 5), [make_attempt(number=n) for n in (1, 2, 3, 4)]
        record = ProviderRecord(accepted_at=NOW)
        return [policy.evaluate_failure(failure, attempt, record, NOW)[0].delay_seconds for attempt in attempts]

    setting = Settings.model_fields["retry_schedule_seconds"]
    usual, lost = list_delays(ErrorClass.TRANSIENT), list_delays(ErrorClass.UNKNOWN)

    assert usual == list(setting.default)
    assert lost == [usual[0], *usual[2:], usual[-1]]
    assert f"{lost[1]:g} s instead of {usual[1]:g} s" in setting.description
