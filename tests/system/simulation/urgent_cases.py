"""Situations that could delay urgent email. Each sends a trickle of it, checks every invariant and then the outcome."""

from tests.system.simulation.cases import PLACED, measure_longest_delay, play, repeat
from tests.system.simulation.replies import Reply
from tests.system.simulation.scenarios import (
    BULK,
    CAMPAIGN,
    CUT_OFF_SECONDS,
    ERP,
    FALLBACK,
    HIGH,
    PRIMARY,
    SMALL_DESTINATIONS,
    THREADS,
    URGENT,
    Fault,
    Interruption,
    Message,
)

URGENT_CASES = {}


def case(function):
    URGENT_CASES[function.__name__] = function
    return function


def trickle(count, every_seconds, at=0.4):
    return repeat(count, every_seconds, at=at, kind=URGENT, priority=HIGH)


@case
def urgent_email_passes_a_newsletter_at_the_servers_connection_limit(simulator):
    for limit in (1, 3):
        messages = [*trickle(10, 2.3), *repeat(25 * limit, 0, kind="NEWS", priority=BULK)]
        run = play(simulator, messages, connection_limit=limit, email_seconds=1, stop_at=60)

        # An email waits up to a second for a connection, and then takes a second.
        assert measure_longest_delay(run, range(10)) < 2.5
        assert max(row.attempt_count for row in run.rows.values()) <= 1


@case
def urgent_email_gets_through_a_provider_that_accepts_one_email_after_each_pause(simulator):
    quota = Fault(PRIMARY, 0, 800, Reply("HTTP", 503, "", 60), allowance=1, window_seconds=60)
    messages = [*trickle(3, 1, at=5), *repeat(40, 0, kind="NEWS", priority=BULK)]
    run = play(simulator, messages, quota, email_protocol="postmark", stop_at=1000)

    assert measure_longest_delay(run, range(3)) < 700


@case
def hung_destinations_delay_neither_email_nor_a_healthy_destination(simulator):
    hung = [Message(0, kind) for kind in SMALL_DESTINATIONS] * 3
    faults = [Fault(name, 0, 30, Reply("HANG")) for name in SMALL_DESTINATIONS.values()]
    run = play(simulator, [*trickle(10, 3), *repeat(10, 3, at=1, kind=PLACED), *hung], *faults, stop_at=200)

    assert measure_longest_delay(run, range(20)) < 0.1


@case
def a_hung_destination_whose_concurrency_equals_the_threads_delays_nothing_else(simulator):
    messages = [*trickle(10, 3), *repeat(10, 3, at=1, kind="parcel.packed"), *repeat(12, 0, kind=PLACED)]
    run = play(simulator, messages, Fault(ERP, 0, 30, Reply("HANG")), concurrency=THREADS, stop_at=200)

    assert measure_longest_delay(run, range(20)) < 0.1


@case
def failover_to_a_hung_provider_takes_no_thread_from_a_third(simulator):
    messages = [*repeat(5, 2, at=0.4, kind=CAMPAIGN, priority=HIGH), *repeat(4 * THREADS, 0)]
    faults = Fault(PRIMARY, 0, 5, Reply("CONNECT")), Fault(FALLBACK, 0, 5, Reply("HANG"))
    run = play(simulator, messages, *faults, has_fallback=True, stop_at=100)

    assert measure_longest_delay(run, range(5)) < 0.1


@case
def the_healthy_worker_sends_what_a_worker_without_a_database_took(simulator):
    run = play(
        simulator, trickle(20, 2), interruptions=(Interruption("cut off", 1, seconds=CUT_OFF_SECONDS),), stop_at=70
    )

    assert run.lost
    assert measure_longest_delay(run, range(20)) < 20


@case
def messages_are_sent_soon_after_a_read_only_database_recovers(simulator):
    messages = [*trickle(10, 9), *repeat(40, 0), *repeat(10, 0, at=0.49, kind=PLACED)]
    read_only = Interruption("read-only", 0.5, seconds=70)
    run = play(simulator, messages, interruptions=(read_only,), email_seconds=0.2, stop_at=200)

    assert max(row.ended_at for row in run.rows.values()) < 70.5 + 20


@case
def an_urgent_email_that_a_dead_worker_had_claimed_waits_for_its_lease(simulator):
    # The second email is claimed shortly before the rate limit allows its call.
    kill = Interruption("kill", 0.1)
    run = play(simulator, trickle(2, 0, at=0), rate_per_second=5, interruptions=(kill,), stop_at=130)

    assert not any(call.killed for call in run.calls)
    assert 120 < measure_longest_delay(run, range(2)) < 125


@case
def one_crash_during_slow_calls_isolates_nothing(simulator):
    messages = [*trickle(15, 3, at=118), *repeat(3, 0, kind=PLACED)]
    kill = Interruption("kill", 5)
    run = play(simulator, messages, Fault(ERP, 0, 200, Reply("SLOW")), interruptions=(kill,), stop_at=200)

    assert not any(job.is_isolated for job in run.jobs)
    assert measure_longest_delay(run, range(15)) < 0.1
    # The three calls are repeated together, when their leases have expired.
    assert measure_longest_delay(run, range(15, 18)) < 122 + 25 + 5


@case
def urgent_email_passes_messages_that_are_isolated_after_a_second_crash(simulator):
    messages = [*trickle(25, 4, at=240), *repeat(3, 0, kind=PLACED)]
    kills = Interruption("kill", 5), Interruption("kill", 135)
    run = play(simulator, messages, Fault(ERP, 0, 400, Reply("SLOW")), interruptions=kills, stop_at=400)

    assert {job.message for job in run.jobs if job.is_isolated} == {25, 26, 27}
    assert measure_longest_delay(run, range(25)) < 0.5


@case
def ids_that_wait_in_a_worker_are_not_published_again(simulator):
    run = play(simulator, [*repeat(8, 0, kind="NEWS", priority=BULK), *trickle(2, 20)], email_seconds=15, stop_at=70)

    assert max(run.publications.values()) == 1
