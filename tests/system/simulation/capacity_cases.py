"""Scenarios in which messages compete for threads and limits. Each checks every invariant and then the outcome."""

from tests.system.simulation.cases import PLACED, UNRECOGNISED, UPDATED, measure_longest_delay, play, repeat
from tests.system.simulation.replies import Reply
from tests.system.simulation.scenarios import (
    BULK,
    CAMPAIGN,
    CRM,
    CUSTOMER_CHANGED,
    ERP,
    HIGH,
    MARKETING,
    PRIMARY,
    Fault,
    Interruption,
    Message,
)

CAPACITY_CASES = {}


def case(function):
    CAPACITY_CASES[function.__name__] = function
    return function


def count_most_calls_at_once(run, provider):
    calls = [call for call in run.calls if call.provider == provider]
    return max(sum(other.started_at <= call.started_at < other.ended_at for other in calls) for call in calls)


@case
def an_urgent_event_passes_bulk_events_beside_a_mailing(simulator):
    messages = [Message(0.3, UPDATED, HIGH), *repeat(80, 0), *repeat(80, 0, kind=PLACED, priority=BULK)]
    run = play(simulator, messages, stop_at=5)

    assert measure_longest_delay(run, [0]) < 0.1
    assert max(run.rows[position].ended_at for position in range(81, 161)) > run.rows[0].ended_at


@case
def an_urgent_message_passes_a_backlog_at_a_limit(simulator):
    for kind, limit in (
        ("ORDER", {"rate_per_second": 5}),
        (PLACED, {"rate_per_second": 5}),
        (PLACED, {"concurrency": 1}),
    ):
        run = play(simulator, [Message(0.7, kind, HIGH), *repeat(50, 0, kind=kind, priority=BULK)], **limit, stop_at=15)

        assert measure_longest_delay(run, [0]) < 0.3


@case
def a_backlog_uses_its_rate_limit_in_full_with_one_claim_each(simulator):
    for kind in ("ORDER", PLACED):
        run = play(simulator, repeat(70, 0, kind=kind), rate_per_second=5, stop_at=20)

        assert measure_longest_delay(run, range(70)) < 70 / 5 * 1.1
        assert len(run.jobs) == 70


@case
def a_backlog_uses_its_concurrency_in_full_with_one_claim_each(simulator):
    for kind, provider in (("ORDER", PRIMARY), (PLACED, ERP)):
        run = play(simulator, repeat(100, 0, kind=kind), concurrency=2, stop_at=5)

        assert count_most_calls_at_once(run, provider) == 2
        # The calls take 1 s, and the relay needs up to 1 s to notice that a worker has parked messages.
        assert measure_longest_delay(run, range(100)) < 2
        assert len(run.jobs) == 100


@case
def email_for_one_of_several_providers_waits_unclaimed_for_its_limit_while_it_is_slowed(simulator):
    bad = repeat(6, 0, kind="NEWS", rejection=UNRECOGNISED)
    run = play(simulator, [*repeat(20, 0, at=1.5), *bad, Message(0, CAMPAIGN)], rate_per_second=5, stop_at=10)

    assert sum(job.message < 20 for job in run.jobs) == 20


@case
def a_slow_destination_gets_a_quarter_of_the_threads_by_default(simulator):
    messages = [*repeat(10, 1, kind=PLACED), *repeat(10, 1), *repeat(40, 0, kind=CUSTOMER_CHANGED)]
    run = play(simulator, messages, Fault(CRM, 0, 1, Reply("SLOW")), stop_at=30)

    assert count_most_calls_at_once(run, CRM) == 1
    assert measure_longest_delay(run, range(20)) < 0.1


@case
def a_provider_that_hangs_delays_no_other(simulator):
    messages = [*repeat(10, 1, kind=CAMPAIGN), *repeat(10, 1, kind=PLACED), *repeat(12, 0)]
    run = play(simulator, messages, Fault(PRIMARY, 0, 1, Reply("HANG")), concurrency=2, stop_at=100)

    assert measure_longest_delay(run, range(20)) < 0.1


@case
def calls_that_outlive_their_lease_keep_their_slots_and_delay_no_other_destination(simulator):
    messages = [*repeat(14, 10, at=1, kind=CUSTOMER_CHANGED), *repeat(2, 0, kind=PLACED), Message(125, PLACED)]
    stuck = Fault(ERP, 0, 135, Reply("STUCK"))
    run = play(simulator, messages, stuck, event_protocol="function", concurrency=2, stop_at=300)

    assert sum(call.provider == ERP and call.started_at < 135 for call in run.calls) == 2
    assert measure_longest_delay(run, range(14)) < 0.5


@case
def repeating_the_event_of_a_hung_call_delays_no_other_destination(simulator):
    messages = [*repeat(24, 10, at=1, kind=CUSTOMER_CHANGED), Message(0, PLACED), Message(100, PLACED)]
    stuck = Fault(ERP, 0, 250, Reply("STUCK"))
    run = play(simulator, messages, stuck, event_protocol="function", concurrency=3, stop_at=400)

    assert measure_longest_delay(run, range(24)) < 0.5
    assert not any(job.is_isolated for job in run.jobs)


@case
def a_crash_suspect_waits_unclaimed_for_a_requested_pause(simulator):
    # The second lease expires during the pause.
    limited = Message(241, PLACED, HIGH, rejection=Reply("HTTP", 429, retry_after_seconds=4))
    slow, kills = Fault(ERP, 0, 140, Reply("SLOW")), (Interruption("kill", 5), Interruption("kill", 135))
    run = play(simulator, [Message(0, PLACED, HIGH), limited], slow, interruptions=kills, stop_at=270)

    [isolated] = [job for job in run.jobs if job.is_isolated]
    assert isolated.message == 0
    # The pause ends at 245 s, and an urgent message is claimed up to 0.25 s before its call.
    assert isolated.started_at > 245 - 0.25


@case
def a_recovery_releases_no_email_that_waits_for_a_paused_provider(simulator):
    messages = [Message(11, priority=HIGH), *repeat(6, 0, at=2), *repeat(60, 0, at=0.5, kind=CAMPAIGN)]
    pause = Interruption("pause", 0, MARKETING, 30)
    run = play(simulator, messages, Fault(PRIMARY, 0, 5, Reply("CONNECT")), interruptions=(pause,), stop_at=40)

    assert [action for _, action in run.audit_log][:2] == ["hold", "lift"]
    assert measure_longest_delay(run, range(7)) < 15
    # Only a worker knows an email's route, so each is claimed once to be parked, and once to be sent.
    assert max(run.publications[position] for position in range(7, 67)) == 2


@case
def the_messages_that_a_dead_worker_held_are_published_again(simulator):
    # The worker dies between two sends, with the other events waiting in its memory.
    kill = Interruption("kill", 0.7)
    run = play(simulator, repeat(8, 0, kind=PLACED), rate_per_second=2, interruptions=(kill,), stop_at=60)

    assert 10 < measure_longest_delay(run, range(8)) < 20
