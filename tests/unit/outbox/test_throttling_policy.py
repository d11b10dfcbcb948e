"""Throttling lowers the provider's limit, unless one message causes it, and never fails a good message."""

from dataclasses import replace

import pytest

from outbox_mail.errors import ErrorClass, FailureScope, Overload, ProviderError, RetryLater, copy_error
from outbox_mail.events.destinations.api.errors import classify_exception
from outbox_mail.events.destinations.http_statuses import classify_response
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.outbox.deliver.classify import classify_error
from outbox_mail.outbox.deliver.redaction import redact_send_error
from outbox_mail.outbox.policy.failures import FailurePolicy
from outbox_mail.outbox.policy.model import FailureAction, FailureHistory, ProbePolicy, ProviderRecord
from tests.support.circuits import make_attempt

NOW = 1000.0
POLICY = FailurePolicy(ProbePolicy(), 5)


def build_error(code, **options):
    return ProviderError(code, "slow down", error_class=ErrorClass.UNAVAILABLE, **options)


HTTP_429 = classify_error(build_error("http_429", overload=Overload.RATE))
SMTP_454 = classify_error(build_error("smtp_454", overload=Overload.RATE))._replace(may_blame_message=True)
SMTP_432 = classify_error(build_error("smtp_432", overload=Overload.CONCURRENCY))._replace(may_blame_message=True)
NO_CONNECTION = SMTP_432._replace(is_connection_failure=True)


def refuse_one_message(failure, tries, *, others_succeed=True, others_recover=False, urgent=False):
    """Refuse the same message until it fails or has had its tries, and return the decisions."""
    attempt = replace(make_attempt(), urgent=urgent, max_failing_seconds=86_400)
    record, now, decisions = ProviderRecord(), NOW, []
    for _ in range(tries):
        if others_succeed:
            record = replace(record, accepted_at=now - 0.01)
        if others_recover:
            record = replace(record, recovered_at={failure.signature: now - 0.01})
        decision, update = POLICY.evaluate_failure(failure, attempt, record, now)
        decisions.append(decision)
        if decision.action is FailureAction.FAIL:
            break
        number = attempt.number + (decision.action is FailureAction.RETRY)
        attempt = replace(attempt, number=number, history=update.history)
        record, now = update.record, now + decision.delay_seconds + 0.1
    return decisions


def refuse_backlog(failure, seconds, *, others_succeed=False):
    """Refuse another message every second. Return the decisions and the provider's final record."""
    record, decisions = ProviderRecord(accepted_at=NOW - 1), []
    for second in range(seconds):
        if others_succeed and second % 30 == 0:
            record = replace(record, accepted_at=NOW + second - 0.5)
        attempt = replace(make_attempt(), message_id=str(second))
        decision, update = POLICY.evaluate_failure(failure, attempt, record, NOW + second)
        decisions.append(decision)
        record = update.record
    return decisions, record


@pytest.mark.parametrize("failure", [HTTP_429, SMTP_454, SMTP_432, NO_CONNECTION])
def test_throttling_lowers_the_limit_and_leaves_the_circuit_breaker_closed(failure):
    decisions, record = refuse_backlog(failure, 600, others_succeed=True)

    assert {decision.action for decision in decisions} == {FailureAction.THROTTLE}
    assert {decision.overload for decision in decisions} == {failure.overload}
    assert {decision.pause_seconds for decision in decisions} == {0}
    assert record.opened_at == 0


def test_short_pause_of_an_unavailable_server_is_honoured_without_lowering_the_rate():
    error = classify_response("erp", HttpResponse(503, {"retry-after": "2"}, b"busy"), str)

    decisions, _ = refuse_backlog(classify_error(redact_send_error(copy_error(error), str.upper)), 5)

    assert {(each.action, each.pause_seconds, each.overload) for each in decisions} == {
        (FailureAction.THROTTLE, 2, None)
    }


def test_short_pause_lowers_the_rate_and_is_not_lengthened():
    decisions, _ = refuse_backlog(classify_error(build_error("plugin_429", pause_seconds=1)), 45)

    assert {decision.pause_seconds for decision in decisions} == {1}
    assert {decision.overload for decision in decisions} == {Overload.RATE}


def test_provider_that_accepts_nothing_for_a_minute_is_reported():
    _, record = refuse_backlog(HTTP_429, 62)

    assert record.circuit.is_reported


def test_server_that_refuses_every_connection_for_a_minute_is_stopped():
    _, record = refuse_backlog(NO_CONNECTION, 62)

    assert not record.circuit.is_slowed


@pytest.mark.parametrize("others_succeed", [True, False])
def test_message_that_is_refused_alone_lowers_the_limit_once(others_succeed):
    first, *later = refuse_one_message(HTTP_429, 20, others_succeed=others_succeed)

    assert first.overload is Overload.RATE
    assert {decision.overload for decision in later} == {None}


def test_bad_message_stops_lowering_the_limit_of_a_provider_that_throttles_others_too():
    decisions = refuse_one_message(SMTP_454, 20, others_recover=True)

    assert [decision.overload for decision in decisions] == [Overload.RATE] * 3 + [None] * 17


@pytest.mark.parametrize(("failure", "retries"), [(HTTP_429, 0), (SMTP_454, make_attempt().max_attempts - 1)])
def test_bad_message_fails_in_the_end(failure, retries):
    actions = [decision.action for decision in refuse_one_message(failure, 2000)]

    assert actions[-1] is FailureAction.FAIL
    assert actions.count(FailureAction.RETRY) == retries


@pytest.mark.parametrize("failure", [HTTP_429, SMTP_454, SMTP_432])
def test_message_uses_no_attempt_while_the_same_refusal_proves_temporary_for_others(failure):
    actions = {decision.action for decision in refuse_one_message(failure, 45, others_recover=True)}

    assert actions == {FailureAction.THROTTLE, FailureAction.WAIT}


@pytest.mark.parametrize("failure", [HTTP_429, SMTP_454, SMTP_432])
@pytest.mark.parametrize(("urgent", "longest_seconds"), [(True, 1), (False, 4)])
def test_message_that_is_refused_by_chance_waits_briefly(failure, urgent, longest_seconds):
    decisions = refuse_one_message(failure, 30, others_recover=True, urgent=urgent)
    delays = [decision.delay_seconds for decision in decisions]

    assert delays[:3] == [0, 0, 0]
    assert max(delays) == longest_seconds


@pytest.mark.parametrize(
    ("failure", "tries", "later_seconds"), [(HTTP_429, 9, 4), (SMTP_432, 20, 1), (NO_CONNECTION, 20, 1)]
)
def test_urgent_message_keeps_its_place_during_a_short_run_of_refusals(failure, tries, later_seconds):
    decisions = refuse_one_message(failure, tries + 15, others_succeed=False, urgent=True)

    assert {decision.delay_seconds for decision in decisions[:tries]} == {0}
    assert decisions[-1].delay_seconds == later_seconds


def test_messages_wait_ever_longer_while_everything_is_refused():
    decisions, _ = refuse_backlog(HTTP_429, 41)

    assert [decisions[second].delay_seconds for second in (0, 1, 10, 40)] == [0, 0.5, 5, 20]


def test_urgent_message_that_is_refused_alone_does_not_regain_its_place_after_an_acceptance():
    attempt = replace(make_attempt(), urgent=True, history=FailureHistory(SMTP_454.signature, NOW - 1, NOW - 5))

    decision, _ = POLICY.evaluate_failure(SMTP_454, attempt, ProviderRecord(accepted_at=NOW - 0.5), NOW)

    assert decision.delay_seconds == 1


def refuse_twice(count):
    """Refuse each of some messages, and then each again. Return the second decisions."""
    record, attempts, decisions = ProviderRecord(), [], []
    for _ in range(count):
        _, update = POLICY.evaluate_failure(HTTP_429, make_attempt(), record, NOW)
        attempts.append(replace(make_attempt(), history=update.history))
        record = update.record
    for attempt in attempts:
        decision, update = POLICY.evaluate_failure(HTTP_429, attempt, record, NOW + 2)
        decisions.append(decision)
        record = update.record
    return decisions


def test_few_messages_that_are_refused_again_give_their_slots_back():
    assert {(each.overload, each.refunds_rate) for each in refuse_twice(20)} == {(None, True)}


def test_many_messages_that_are_refused_again_lower_the_limit():
    assert {(each.overload, each.refunds_rate) for each in refuse_twice(21)} == {(Overload.RATE, False)}


def test_messages_that_give_their_slots_back_take_turns():
    assert [decision.delay_seconds for decision in refuse_twice(3)] == [2, 3, 4]


def test_earlier_throttling_is_no_evidence_about_another_error():
    attempt = replace(make_attempt(), history=FailureHistory(SMTP_454.signature, NOW - 2, NOW - 9, strikes=4))
    rejection = classify_error(ProviderError("smtp_550", "No", reach=FailureScope.PERHAPS_ALL))

    decision, _ = POLICY.evaluate_failure(rejection, attempt, ProviderRecord(accepted_at=NOW - 1), NOW)

    assert decision.action is FailureAction.WAIT


def test_redaction_preserves_the_overload():
    error = build_error("smtp_432", overload=Overload.CONCURRENCY)

    assert redact_send_error(error, str.upper).overload is Overload.CONCURRENCY


def test_retry_later_without_a_delay_lowers_the_rate():
    error = copy_error(classify_exception("erp", RetryLater(), str))

    assert error.overload is Overload.RATE
    assert error.pause_seconds is None
