"""Rules of the failure policy for situations that the simulation does not model."""

from dataclasses import replace

import pytest

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.outbox.deliver.classify import classify_error
from outbox_mail.outbox.policy.failures import FailurePolicy
from outbox_mail.outbox.policy.model import FailureAction, FailureDecision, ProbePolicy, ProviderRecord
from outbox_mail.settings import Settings
from tests.support.circuits import make_attempt

NOW = 1000.0
REFUSED = classify_error(
    ProviderError("smtp_connect_failed", "refused", error_class=ErrorClass.UNAVAILABLE, is_connection_failure=True)
)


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
    assert "From the second attempt on, an unknown outcome waits one step longer" in setting.description


def _fail_beside_healthy_traffic(
    *, may_blame_message: bool | None, max_failing_seconds: float
) -> list[FailureDecision]:
    """Return the decisions for a message that always fails, while others are accepted between its tries."""
    error = ProviderError("error", "failed", error_class=ErrorClass.UNAVAILABLE, reach=FailureScope.PERHAPS_ALL)
    error.may_blame_message = may_blame_message
    policy, record, now = FailurePolicy(ProbePolicy(), 5), ProviderRecord(), NOW
    attempt = replace(make_attempt(), max_failing_seconds=max_failing_seconds)
    decisions: list[FailureDecision] = []
    while not decisions or decisions[-1].action is not FailureAction.FAIL:
        decision, update = policy.evaluate_failure(
            classify_error(error), attempt, replace(record, accepted_at=now - 1), now
        )
        decisions.append(decision)
        number = attempt.number + (decision.action is FailureAction.RETRY)
        attempt = replace(attempt, number=number, history=update.history)
        record, now = update.record, now + decision.delay_seconds
    return decisions


def test_partial_broker_outage_uses_no_attempts_and_backs_off_until_the_time_limit():
    *waits, _ = _fail_beside_healthy_traffic(may_blame_message=False, max_failing_seconds=86_400)
    delays = [decision.delay_seconds for decision in waits]

    assert {decision.action for decision in waits} == {FailureAction.WAIT}
    assert sum(delays[:-1]) < 86_400 <= sum(delays)
    # Each try puts another copy in the queues that are not full.
    assert delays == sorted(delays)
    assert delays[-1] == make_attempt().backoff.longest_delay_seconds


@pytest.mark.parametrize(("is_partly_delivered", "is_admitted"), [(True, False), (False, True)])
def test_backlog_is_probed_slowly_if_each_try_leaves_a_duplicate(is_partly_delivered, is_admitted):
    error = ProviderError("error", "failed", error_class=ErrorClass.UNAVAILABLE, reach=FailureScope.PERHAPS_ALL)
    error.is_partly_delivered = is_partly_delivered
    policy, record = FailurePolicy(ProbePolicy(), 5), ProviderRecord()
    attempt = replace(make_attempt(), duplicates_matter=False)
    for number in range(5):
        failing = replace(attempt, message_id=str(number))
        record = policy.evaluate_failure(classify_error(error), failing, record, NOW)[1].record

    assert (policy.try_admit_message(attempt, record, NOW + 9) is not None) is is_admitted
    assert policy.try_admit_message(replace(attempt, kind="another type"), record, NOW) is not None


def test_receiver_that_is_unavailable_for_only_one_event_uses_its_attempts():
    decisions = _fail_beside_healthy_traffic(may_blame_message=None, max_failing_seconds=86_400)

    assert [decision.action for decision in decisions].count(FailureAction.RETRY) == make_attempt().max_attempts - 1


@pytest.mark.parametrize("code", ["http_423", "http_409"])
def test_only_a_locked_record_is_retried_for_three_days_without_using_attempts(code):
    error = ProviderError(code, "locked", error_class=ErrorClass.TRANSIENT, reach=FailureScope.PERHAPS_ALL)
    error.is_conflict = True
    policy, record, now = FailurePolicy(ProbePolicy(), 5), ProviderRecord(), NOW
    attempt, actions = replace(make_attempt(), max_failing_seconds=259_200), []
    while FailureAction.FAIL not in actions:
        decision, update = policy.evaluate_failure(
            classify_error(error), attempt, replace(record, accepted_at=now - 1), now
        )
        actions.append(decision.action)
        number = attempt.number + (decision.action is FailureAction.RETRY)
        attempt = replace(attempt, number=number, history=update.history)
        record, now = update.record, now + decision.delay_seconds
        assert record.circuit is None

    if code == "http_423":
        assert attempt.number == 1
        assert 259_200 <= now - NOW < 259_200 + 1800
        assert len(actions) < 160
    else:
        assert len(actions) == 5
