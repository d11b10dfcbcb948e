"""Every rule of the failure policy and of the learned limits is needed: without it, a scenario fails."""

import inspect

import pytest

from outbox_mail.outbox.policy import adaptive_limit, failures, throttling
from tests.system.simulation.cases import CASES
from tests.system.simulation.throttling_cases import THROTTLING_CASES

pytestmark = pytest.mark.release

# Each rule is removed by replacing a piece of the source. The last item is the start of the case that then fails.
RULES = {
    "explicit rejections are final": ("failure.reach is FailureScope.ONE and", "False and", "an_unknown_user"),
    "connection failures are not the message's": (
        "if failure.is_connection_failure:",
        "if False:",
        "an_unreachable_provider",
    ),
    "connection failures stop": (
        "if failure.is_connection_failure and now",
        "if False and now",
        "an_unreachable_provider",
    ),
    "a busy provider is not stopped": (" and now - record.accepted_at >= _BUSY_SECONDS", "", "a_run_of_refused"),
    "long pauses stop": ("return failure.pause_seconds >=", "return 0 >=", "a_success_in_flight"),
    "short pauses are applied": ("_replace(pause_seconds=failure.pause_seconds)", "_replace()", "a_rate_limit_of"),
    "throttling raises no suspicion": (
        "if not is_suspect and not is_rate_limit",
        "if not is_suspect",
        "a_rate_limit_of",
    ),
    "lasting throttling does": ("now - record.throttled_at >= IDLE_SECONDS", "False", "a_lasting_429"),
    "throttling sets a limit": ("_replace(overload=failure.overload)", "_replace()", "a_limit_is_forgotten"),
    "one message does not": ("if history is None or attempt.history is None:", "if True:", "one_email_that_is"),
    "bad messages give their slots back": ("refunds_rate=True", "refunds_rate=False", "events_that_are_always"),
    "refunded messages take turns": ("seconds += turn_at - now", "pass", "a_dozen_events"),
    "a new rate stays at 1": ("now - estimate.created_at < _EARLY_SECONDS", "False", "events_that_are_always"),
    "further refusals lower the limit": ("if _is_new_refusal(estimate, feedback):", "if False:", "a_receiver_that"),
    "successes raise it": ("estimate.value * (1 + estimate.growth)", "estimate.value", "a_backlog_regains"),
    "an unused limit is forgotten": ("now - self.needed_at > FORGET_SECONDS", "False", "a_limit_is_forgotten"),
    "only a probe ends a stop": (
        "record.circuit and record.circuit.probe_id == attempt.message_id and record.circuit.probe_at <= now",
        "record.circuit",
        "a_success_in_flight",
    ),
    "a reply ends a stop": ("if not circuit.early_probe_at:", "if False:", "a_stop_ends"),
    "probes back off": ("min(2 * circuit.probe_seconds,", "min(circuit.probe_seconds,", "an_unreachable_provider"),
    "a streak slows": ("len(failed) >= self.threshold", "False", "a_backlog_slows"),
    "wording slows an idle provider": ("blames_provider and _is_idle(record, now)", "False", "a_wrong_key"),
    "one address is one failure": ("attempt.subject if", "attempt.message_id if", "emails_to_one_dead"),
    "a success ends the slowing": ("if record.accepted_at <= record.failed_at:", "if True:", "a_backlog_slows"),
    "suspects raise no suspicion": ("if not is_suspect and not is_rate_limit", "if not is_rate_limit", "one_order"),
    "urgent messages pass": ("(attempt.urgent and is_untried) or ", "", "an_urgent_email_passes"),
    "other kinds pass": ("len(record.streak.get(attempt.kind, ())) >= self.threshold", "True", "a_failing_event_type"),
    "other traits pass": ("attempt.traits.issuperset(", "bool(", "a_rejected_domain"),
    "untried messages are sampled": ("if now < circuit.early_probe_at:", "if True:", "a_good_message_passes"),
    "the newest is sampled": ("-candidate.created_at", "candidate.created_at", "a_good_message_passes"),
    "failed messages are retested": ("retest and not candidate.failed_at", "False", "messages_that_waited"),
    "other messages keep their backoff": (
        "not has_long_streak or self._resembles_streak(attempt, record)",
        "True",
        "a_deferred_email",
    ),
    "failed messages are retried early": ("return min(due,", "return min([],", "a_deferred_email"),
    "an explicit rejection ends a stop": (
        "circuit=None, streak={}, shared_traits={})",
        "streak={}, shared_traits={})",
        "an_explicit",
    ),
    "an earlier cause holds nothing": ("history, release_parked)", "history)", "a_stop_ends"),
    "lost responses are not sampled": ("early_probe_at=now + circuit.probe_seconds", "", "lost_responses"),
    "only an idle provider is reported": ("not circuit.is_slowed or _is_idle(record, now)", "True", "an_unverified"),
    "an idle provider is reported": (" or _is_idle(record, now):", ":", "a_suspended_account"),
    "a success between failures is a strike": ("strikes += 1", "pass", "dead_addresses"),
    "one strike is not enough": ("min(STRIKES_TO_FAIL,", "min(1,", "two_outages"),
    "a recovery clears strikes": ("        strikes = 0\n", "        pass\n", "an_error_that_other"),
    "a streak caps strikes": ("strikes = min(strikes, 1)", "pass", "a_quota_that_admits"),
    "operator errors use no attempts": (" and not failure.needs_operator", "", "an_unverified"),
    "pauses use no attempts": (" and not failure.pause_seconds and not", " and not", "one_order"),
    "transient errors use attempts": (
        "record.circuit is None and now - record.opened_at >= IDLE_SECONDS",
        "False",
        "a_transient",
    ),
    "but not after a streak": ("now - record.opened_at >= IDLE_SECONDS", "True", "a_rate_limit_in_words"),
    "a busy server's first strike is free": ("strikes >= STRIKES_TO_FAIL", "strikes >= 1", "a_busy_server"),
    "old messages fail": ("failing_seconds >= attempt.max_failing_seconds", "False", "bad_messages_fail"),
    "old messages fail together": (
        "min(circuit.probe_at, now + _FIRST_WAIT_SECONDS)",
        "now + 120",
        "bad_messages_fail",
    ),
    "waits back off": ("max(_FIRST_WAIT_SECONDS, failing_seconds / 2)", "_FIRST_WAIT_SECONDS", "emails_to_one_dead"),
    "at-most-once is not repeated": ("return attempt.at_most_once or (", "return (", "an_at_most_once"),
    "passing messages probe": ("circuit.probe_id is None and now >= circuit.probe_at", "False", "email_returns"),
    "a pause outlasts a probe": ("if circuit.probe_at > now:", "if False:", "a_failed_probe"),
    "sampling slows down": ("max(1.0, (now - circuit.opened_at) / 30)", "1.0", "a_long_outage"),
    "operator errors have their own delay": ("    if failure.needs_operator:", "    if False:", "an_unverified"),
    "two attempts need one strike": ("max(1, attempt.max_attempts - 1)", "2", "a_transient"),
    "unknown outcomes back off faster": ("tries += 1", "pass", "lost_responses"),
    "duplicates are limited": ("attempt.unknown_outcomes + 1 >= attempt.max_attempts", "False", "lost_responses"),
}


def list_functions(namespace, path):
    members = list(namespace.values())
    for each in filter(inspect.isclass, namespace.values()):
        members += vars(each).values()
    functions = filter(inspect.isfunction, members)
    return {each.__qualname__: each for each in functions if each.__code__.co_filename == path}


@pytest.mark.parametrize("rule", RULES)
def test_a_case_fails_without_the_rule(simulator, monkeypatch, rule):
    old, new, start = RULES[rule]
    [case] = [function for name, function in (CASES | THROTTLING_CASES).items() if name.startswith(start)]
    [module] = [each for each in (failures, throttling, adaptive_limit) if old in inspect.getsource(each)]
    source, path, changed = inspect.getsource(module), module.__file__, {"__name__": module.__name__}
    assert source.count(old) == 1
    exec(compile(source.replace(old, new), path, "exec"), changed)
    for name, function in list_functions(vars(module), path).items():
        monkeypatch.setattr(function, "__code__", list_functions(changed, path)[name].__code__)

    with pytest.raises(AssertionError):
        case(simulator)
