"""Providers with limits that the service must learn. Each case checks every invariant and then the outcome."""

from outbox_mail.settings import Settings
from tests.system.simulation.cases import PLACED, UPDATED, measure_longest_delay, play, repeat
from tests.system.simulation.limits import THROTTLED, TOO_MANY_REQUESTS
from tests.system.simulation.replies import parse_smtp_reply
from tests.system.simulation.scenarios import (
    BUCKET,
    BULK,
    CONNECTIONS,
    CRM,
    CUSTOMER_CHANGED,
    HIGH,
    PRIMARY,
    WINDOW,
    Fault,
    Limit,
    Message,
)
from tests.system.simulation.urgent_cases import trickle

THROTTLING_CASES = {}
DEFAULT_THREADS = Settings.model_fields["worker_concurrency"].default
LEARNING_SECONDS = 10


def case(function):
    THROTTLING_CASES[function.__name__] = function
    return function


def newsletter(count, at=0.0):
    return repeat(count, 0, at=at, kind="NEWS", priority=BULK)


def play_at_limits(simulator, messages, *limits, faults=(), threads=DEFAULT_THREADS, stop_at=120, **options):
    """Run a scenario, and check that throttling costs no good message an attempt and gets no provider reported."""
    options["max_calls"] = len(messages) + 200
    run = play(simulator, messages, *faults, limits=limits, threads=threads, stop_at=stop_at, **options)
    assert {row.attempt_count for position, row in run.rows.items() if not messages[position].rejection} == {0}
    assert run.audit_log == []
    return run


def count_acceptances(run, since, until):
    return sum(bool(call.received) for call in run.calls if since <= call.started_at < until)


def assert_limit_is_learned(run, rate, since=LEARNING_SECONDS):
    """Check the refusals and the throughput from ``since`` until the newsletter has been sent."""
    until = max(call.started_at for call in run.calls if run.scenario.messages[call.message].priority == BULK)
    accepted = count_acceptances(run, since, until)
    refused = sum(call.is_over_limit for call in run.calls if since <= call.started_at < until)

    assert until - since > 10
    assert refused <= 0.1 * accepted
    assert accepted / (until - since) >= 0.8 * rate


@case
def a_fixed_window_with_headers_is_learned(simulator):
    messages = [*trickle(13, 2.1), *newsletter(130)]
    run = play_at_limits(simulator, messages, Limit(PRIMARY, WINDOW, 5), email_protocol="resend", email_seconds=0.1)

    assert_limit_is_learned(run, 5)
    # The provider states pauses of 1 s.
    assert measure_longest_delay(run, range(13)) < 2 + 1


@case
def a_token_bucket_that_answers_454_is_learned(simulator):
    run = play_at_limits(simulator, [*trickle(11, 2.1), *newsletter(240)], Limit(PRIMARY, BUCKET, 10))

    assert_limit_is_learned(run, 10)
    assert measure_longest_delay(run, range(11)) < 2


@case
def a_connection_limit_that_answers_432_is_learned(simulator):
    messages = [*trickle(11, 2.1), *newsletter(140)]
    run = play_at_limits(simulator, messages, Limit(PRIMARY, CONNECTIONS, 3), email_seconds=0.5)

    assert_limit_is_learned(run, 3 / 0.5)
    # An email waits for one send to finish, and its own takes as long.
    assert measure_longest_delay(run, range(11)) < 2 + 2 * 0.5


@case
def a_lowered_limit_is_learned_again(simulator):
    limits = Limit(PRIMARY, BUCKET, 10, seconds=10), Limit(PRIMARY, BUCKET, 3, at=10)
    run = play_at_limits(simulator, [*trickle(8, 4.1), *newsletter(190)], *limits)

    assert_limit_is_learned(run, 3, since=10 + LEARNING_SECONDS)


@case
def a_backlog_regains_full_speed_within_a_minute_of_the_limit_being_lifted(simulator):
    # Four threads can send eight emails a second.
    limit = Limit(PRIMARY, BUCKET, 2, seconds=15)
    run = play_at_limits(simulator, newsletter(260), limit, threads=4, email_seconds=0.5, stop_at=300)

    assert count_acceptances(run, 5, 15) <= 2 * 10 + 2
    assert sum(call.is_over_limit for call in run.calls) < 30
    assert max(count_acceptances(run, at, at + 5) for at in range(15, 71)) >= 0.9 * 8 * 5


@case
def a_limit_is_forgotten_after_a_quiet_minute(simulator):
    run = play_at_limits(simulator, [*newsletter(60, at=70), *newsletter(20)], Limit(PRIMARY, BUCKET, 3, seconds=10))

    assert 0 < sum(call.is_over_limit for call in run.calls) < 25
    assert measure_longest_delay(run, range(60)) < 2


@case
def a_throttled_urgent_email_is_retried_before_any_bulk_email(simulator):
    # Another client of the account uses up the limit just as the urgent email is due.
    spike = Fault(PRIMARY, 8, 0.5, THROTTLED)
    messages = [Message(8, priority=HIGH), *newsletter(70)]
    run = play_at_limits(simulator, messages, Limit(PRIMARY, BUCKET, 5), faults=[spike])

    refused = next(call for call in run.calls if call.message == 0)
    accepted = [call.message for call in run.calls if call.received and call.started_at > refused.ended_at]
    assert refused.reply == THROTTLED
    assert accepted[0] == 0
    assert measure_longest_delay(run, [0]) < 2


@case
def a_receiver_that_answers_429_for_45_s_gets_a_few_dozen_requests(simulator):
    messages = [*trickle(10, 4), *repeat(60, 0, kind=CUSTOMER_CHANGED)]
    run = play_at_limits(simulator, messages, faults=[Fault(CRM, 0, 45, TOO_MANY_REQUESTS)])

    assert sum(call.provider == CRM and call.started_at < 45 for call in run.calls) <= 48
    assert measure_longest_delay(run, range(10)) < 0.1
    assert measure_longest_delay(run, range(10, 70)) < 45 + 60


@case
def one_email_that_is_always_throttled_does_not_slow_the_others(simulator):
    messages = [*repeat(40, 0.25), *newsletter(60, at=10), Message(1, "RESET", rejection=THROTTLED)]
    run = play_at_limits(simulator, messages, stop_at=30)

    assert measure_longest_delay(run, range(100)) < 3
    assert sum(call.message == 100 for call in run.calls) < 15


@case
def one_domain_that_defers_does_not_slow_the_others(simulator):
    deferral = parse_smtp_reply("RCPT", "450 4.7.1 <ada@busy.example>: Recipient address rejected: Rate limit exceeded")
    deferred = [Message(0.2 + number / 4, rejection=deferral, to=f"{number}@busy.example") for number in range(20)]
    run = play_at_limits(simulator, [*repeat(20, 0.25, at=0.1), *newsletter(60, at=5), *deferred], stop_at=10)

    assert measure_longest_delay(run, range(80)) < 1


@case
def a_configured_rate_stays_a_ceiling_for_the_learned_one(simulator):
    run = play_at_limits(simulator, newsletter(100), Limit(PRIMARY, BUCKET, 2, seconds=5), rate_per_second=4)

    assert any(call.is_over_limit for call in run.calls)
    assert 0.8 * 4 * 5 <= max(count_acceptances(run, at, at + 5) for at in range(60)) <= 4 * 5 + 1


@case
def events_that_are_always_throttled_do_not_starve_another_type(simulator):
    throttled = repeat(12, 0.2, kind=UPDATED, rejection=TOO_MANY_REQUESTS)
    run = play(simulator, [Message(10, PLACED), Message(30, PLACED, BULK), *throttled], stop_at=70)

    assert measure_longest_delay(run, range(2)) < 3


@case
def urgent_emails_that_are_always_throttled_let_a_good_one_pass(simulator):
    throttled = repeat(7, 0, kind="RESET", priority=HIGH, rejection=THROTTLED)
    run = play(simulator, [*trickle(2, 6, at=0.11), *throttled], stop_at=15)

    # Three of them find no free thread at first. Until they are tried, one a second, they look like good emails.
    assert measure_longest_delay(run, [0]) < 4
    assert measure_longest_delay(run, [1]) < 2


@case
def a_backlog_is_sent_soon_after_8_s_of_429s(simulator):
    run = play_at_limits(simulator, repeat(60, 0, kind=CUSTOMER_CHANGED), faults=[Fault(CRM, 0, 8, TOO_MANY_REQUESTS)])

    assert measure_longest_delay(run, range(60)) < 15


@case
def a_dozen_events_that_get_429_for_45_s_are_retried_a_few_times_each(simulator):
    messages = repeat(12, 0, kind=CUSTOMER_CHANGED)
    run = play_at_limits(simulator, messages, faults=[Fault(CRM, 0, 45, TOO_MANY_REQUESTS)])

    assert sum(call.started_at < 45 for call in run.calls) <= 5 * 12
