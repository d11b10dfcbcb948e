"""Scenarios with a known outcome. Each function runs one, checks every invariant and then the outcome."""

from itertools import pairwise

from tests.system.simulation.invariants import CHECKS, check_termination, find_violations
from tests.system.simulation.replies import Reply, parse_smtp_reply
from tests.system.simulation.scenarios import ERP, FALLBACK, HIGH, PRIMARY, Fault, Message, Scenario

CASES = {}
THREE_DAYS = 3 * 86_400
UNRECOGNISED = parse_smtp_reply("RCPT", "550 Kutu kapali")
LOCAL_ERROR = parse_smtp_reply("DATA", "451 4.3.0 Local error")
UNVERIFIED = parse_smtp_reply("DATA", "554 Message rejected: Email address is not verified.")
PLACED, UPDATED = "order.placed", "product.updated"


def case(function):
    CASES[function.__name__] = function
    return function


def repeat(count, every_seconds, at=0.0, **options):
    return [Message(round(at + number * every_seconds, 3), **options) for number in range(count)]


def play(simulator, messages, *faults, **options):
    """Run a scenario at default settings until ``stop_at``, and check the invariants."""
    run = simulator.run(Scenario(tuple(messages), faults, **{"max_failing_seconds": THREE_DAYS} | options))
    checks = [check for check in CHECKS if check is not check_termination]
    assert list(find_violations(run, checks).values()) == []
    return run


def list_statuses(run, *, bad):
    return {row.status for position, row in run.rows.items() if bool(run.scenario.messages[position].rejection) == bad}


def measure_longest_delay(run, positions):
    return max(run.rows[position].ended_at - run.scenario.messages[position].at for position in positions)


def count_calls(run, position):
    return sum(call.message == position for call in run.calls)


@case
def a_full_mailbox_that_reads_like_a_quota_waits_alone_and_fails(simulator):
    full = Message(1, rejection=parse_smtp_reply("RCPT", "552 Mail quota exceeded"))
    run = play(simulator, [full, *repeat(20, 3, priority=HIGH), *repeat(20, 180, at=60)], stop_at=3700)

    assert measure_longest_delay(run, range(1, 41)) < 2
    assert run.rows[0].status == "FAILED"
    assert run.audit_log == []


@case
def one_order_that_always_requests_a_pause_waits_alone(simulator):
    order = Message(1, PLACED, rejection=Reply("HTTP", 503, "", 30))
    run = play(simulator, [order, *repeat(100, 1, kind=PLACED)], stop_at=200)

    assert measure_longest_delay(run, range(40, 101)) < 2
    assert run.rows[0].status == "PENDING"
    assert run.rows[0].attempt_count == 0
    assert count_calls(run, 0) < 10


@case
def a_failing_event_type_does_not_delay_another(simulator):
    run = play(
        simulator, [Message(12.1, PLACED), *repeat(150, 0.2, kind=UPDATED, rejection=Reply("HTTP", 500))], stop_at=30
    )

    assert measure_longest_delay(run, [0]) < 2


@case
def a_good_message_passes_rejected_ones_of_its_kind(simulator):
    run = play(simulator, [*repeat(60, 0, kind=PLACED, rejection=Reply("HTTP", 400)), Message(0, PLACED)], stop_at=20)

    assert measure_longest_delay(run, [60]) < 3


@case
def an_urgent_email_passes_rejected_ones_of_its_template(simulator):
    play(
        simulator, [*repeat(100, 0.2, priority=HIGH, rejection=UNRECOGNISED), Message(10.1, priority=HIGH)], stop_at=20
    )


@case
def an_unverified_sender_waits_without_flapping(simulator):
    unverified = repeat(100, 0.2, at=0.1, rejection=UNVERIFIED, sender="new@example.com")
    run = play(simulator, [*repeat(14, 1.5), *unverified], stop_at=21)
    assert measure_longest_delay(run, range(14)) < 1
    assert run.audit_log == []

    run = play(simulator, [Message(1, rejection=UNVERIFIED), *repeat(20, 50)], max_attempts=2, stop_at=1000)
    assert list_statuses(run, bad=True) == {"PENDING"}
    times = [call.ended_at for call in run.calls if call.message == 0]
    assert {60 <= later - earlier < 73 for earlier, later in pairwise(times)} == {True}


@case
def a_rejected_domain_does_not_delay_another(simulator):
    bad = [Message(number / 5, rejection=LOCAL_ERROR, to=f"{number}@busy.example") for number in range(60)]
    run = play(simulator, [Message(5.1), *bad], stop_at=12)

    assert measure_longest_delay(run, [0]) < 1


@case
def messages_that_failed_before_the_breaker_opened_are_due_when_it_closes(simulator):
    for kind, provider, reply in ("ORDER", PRIMARY, LOCAL_ERROR), (PLACED, ERP, Reply("HTTP", 500)):
        messages = [Message(0, kind), *repeat(8, 0.5, at=6, kind=kind)]
        run = play(simulator, messages, Fault(provider, 5, 6, reply), stop_at=60)

        assert measure_longest_delay(run, range(1, 9)) < 15


@case
def a_resolver_outage_fails_no_email(simulator):
    outage = Fault(PRIMARY, 0, 3600, parse_smtp_reply("RCPT", "450 4.1.2 Domain not found"))
    run = play(simulator, repeat(30, 0), outage, stop_at=3800)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]
    assert max(row.attempt_count for row in run.rows.values()) <= 1
    assert len(run.calls) < 3600 / 10


@case
def a_suspended_account_fails_no_email_and_is_reported(simulator):
    line = "554 5.7.1 <ada@example.com>: Recipient address rejected: Your account has been suspended"
    suspension = Fault(PRIMARY, 1, 600, parse_smtp_reply("RCPT", line))
    run = play(simulator, [Message(0), *repeat(12, 0, at=2)], suspension, stop_at=800)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]
    assert 60 < run.audit_log[0][0] < 90


@case
def recipients_wait_while_the_server_relays_only_a_local_bcc(simulator):
    denied = parse_smtp_reply("RCPT", "554 5.7.1 <ada@example.com>: Relay access denied")
    run = play(simulator, repeat(10, 0, has_bcc=True, rejection=denied), stop_at=4000)

    assert list_statuses(run, bad=True) == {"PENDING"}
    assert [hold.error_class for hold in run.holds] == ["operator"]


@case
def a_rejected_bcc_of_every_email_does_not_slow_the_others(simulator):
    run = play(simulator, repeat(40, 0, has_bcc=True, rejection=UNRECOGNISED, rejected_recipient="bcc"), stop_at=1)

    assert sum(call.received == ["to"] for call in run.calls) == 40


@case
def email_behind_rejected_ones_is_sent_without_other_traffic(simulator):
    messages = [*repeat(2, 0, key="a", rejection=UNRECOGNISED), *repeat(5, 0, key="a")]
    run = play(simulator, messages, stop_at=2 * THREE_DAYS + 7200)

    assert list_statuses(run, bad=True) == {"FAILED"}
    assert count_calls(run, 0) < 200


@case
def one_forbidden_order_becomes_a_dead_letter(simulator):
    messages = [Message(1, PLACED, rejection=Reply("HTTP", 403)), *repeat(22, 160, kind=PLACED)]
    run = play(simulator, [*messages, Message(10, PLACED)], event_protocol="function", stop_at=3600)

    assert run.rows[0].status == "FAILED"
    assert run.rows[0].attempt_count == 5


@case
def dead_addresses_fail_once_other_email_succeeds(simulator):
    run = play(simulator, [*repeat(6, 0, rejection=UNRECOGNISED), *repeat(2, 20, at=5)], stop_at=90)

    assert list_statuses(run, bad=True) == {"FAILED"}


@case
def an_unknown_user_or_status_422_fails_at_once(simulator):
    unknown = parse_smtp_reply("RCPT", "550 5.1.1 <ada@example.com>: Recipient address rejected: User unknown")
    messages = [*repeat(8, 0, rejection=unknown), *repeat(8, 0, kind=PLACED, rejection=Reply("HTTP", 422))]
    run = play(simulator, messages, stop_at=2)

    assert list_statuses(run, bad=True) == {"FAILED"}
    assert len(run.calls) == 16


@case
def an_at_most_once_email_lost_at_the_fallback_is_not_sent_again(simulator):
    faults = Fault(PRIMARY, 0, 100, LOCAL_ERROR), Fault(FALLBACK, 2, 1, Reply("LOST"))
    run = play(simulator, [Message(2, "ONCE"), Message(2), *repeat(3, 0)], *faults, has_fallback=True, stop_at=200)

    assert run.rows[0].status == "FAILED"
    assert run.rows[0].error_code == "outcome_unknown"


@case
def a_slow_confirmation_has_the_whole_deadline_despite_a_fallback(simulator):
    for protocol in ("smtp", "postmark"):
        slow = Fault(PRIMARY, 0, 1, Reply("SLOW"))
        run = play(simulator, [Message(0)], slow, has_fallback=True, email_protocol=protocol, stop_at=100)

        assert len(run.calls) == 1


@case
def a_provider_that_hangs_leaves_time_for_the_fallback(simulator):
    run = play(simulator, [Message(0)], Fault(PRIMARY, 0, 100, Reply("HANG")), has_fallback=True, stop_at=100)

    assert measure_longest_delay(run, [0]) < 25


@case
def an_unreachable_provider_gets_only_probes_and_fails_nothing(simulator):
    messages = [*repeat(30, 1, priority=HIGH), *repeat(30, 0)]
    run = play(simulator, messages, Fault(PRIMARY, 0, 1500, Reply("CONNECT")), max_failing_seconds=60, stop_at=1700)

    assert len(run.calls) < 60 + 25
    assert max(row.attempt_count for row in run.rows.values()) == 0
    play(simulator, [Message(0)], Fault(PRIMARY, 0, 200, Reply("CONNECT")), max_failing_seconds=60, stop_at=400)


@case
def a_wrong_key_is_reported_at_the_first_message(simulator):
    run = play(simulator, [Message(0, PLACED)], Fault(ERP, 0, 5, Reply("HTTP", 401)), stop_at=60)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]


@case
def a_backlog_slows_down_for_a_failing_provider(simulator):
    run = play(simulator, [Message(0), *repeat(150, 0, at=2)], Fault(PRIMARY, 1, 40, UNRECOGNISED), stop_at=100)

    assert measure_longest_delay(run, range(1, 151)) < 50


@case
def a_long_outage_gets_ever_fewer_calls(simulator):
    run = play(simulator, repeat(150, 0), Fault(PRIMARY, 0, 200, UNRECOGNISED), stop_at=240)

    assert sum(100 < call.started_at < 200 for call in run.calls) < 30


@case
def an_unrecognised_rate_limit_fails_no_email(simulator):
    for allowance, seconds in ((7, 1), (1, 5), (10, 60)):
        play(simulator, repeat(40, 0.1), Fault(PRIMARY, 0, 600, UNRECOGNISED, allowance, seconds), stop_at=900)


@case
def a_rate_limit_in_words_costs_few_attempts(simulator):
    for line, attempts in (("450 Zu viele Anfragen", 4), ("454 Throttling failure: Maximum sending rate exceeded.", 0)):
        run = play(simulator, repeat(30, 0), Fault(PRIMARY, 0, 600, parse_smtp_reply("RCPT", line), 7), stop_at=100)

        assert sum(row.attempt_count for row in run.rows.values()) <= attempts


@case
def a_busy_server_may_reject_a_message_twice_by_chance(simulator):
    busy = Reply("HTTP", 503)
    faults = Fault(ERP, 1, 0.5, busy), Fault(ERP, 2.9, 1.5, busy)
    run = play(simulator, [Message(1, PLACED), Message(0, PLACED), Message(2, PLACED)], *faults, stop_at=100)

    assert count_calls(run, 0) == 3
    assert run.rows[0].attempt_count == 0


@case
def a_rate_limit_of_429s_is_used_in_full(simulator):
    run = play(simulator, repeat(200, 0, kind=PLACED), Fault(ERP, 0, 600, Reply("HTTP", 429), 50), stop_at=60)

    assert measure_longest_delay(run, range(200)) < 7
    assert run.audit_log == []

    run = play(simulator, repeat(6, 0.7, kind=PLACED), Fault(ERP, 0, 0.5, Reply("HTTP", 429, "", 3)), stop_at=60)
    assert measure_longest_delay(run, range(6)) < 5
    assert run.audit_log == []


@case
def lost_responses_cause_few_duplicates(simulator):
    run = play(simulator, repeat(80, 0), Fault(PRIMARY, 0, 200, Reply("LOST")), stop_at=1000)
    assert len(run.calls) < 80 + 20

    run = play(simulator, [Message(0, rejection=Reply("LOST"))], stop_at=20_000)
    assert run.rows[0].error_code == "outcome_unknown"
    assert len(run.calls) == 5
    assert run.rows[0].ended_at > 3600


@case
def a_run_of_refused_connections_right_after_a_success_does_not_stop_the_provider(simulator):
    messages = [Message(0, PLACED), *repeat(6, 0, at=0.5, kind=PLACED), Message(1, UPDATED, HIGH)]
    run = play(simulator, messages, Fault(ERP, 0.4, 0.15, Reply("CONNECT")), stop_at=30)

    assert measure_longest_delay(run, range(8)) < 5


@case
def a_lasting_429_is_reported_and_slows_the_calls(simulator):
    run = play(simulator, repeat(6, 0, kind=PLACED), Fault(ERP, 0, 200, Reply("HTTP", 429)), stop_at=400)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]
    assert sum(70 < call.started_at < 200 for call in run.calls) < 15


@case
def a_success_in_flight_does_not_end_a_pause(simulator):
    replies = {0: Reply("HTTP", 400), 2: Reply("SLOW"), 5: Reply("HTTP", 429, "", 60)}
    faults = [Fault(ERP, at, 2, reply) for at, reply in replies.items()]
    run = play(simulator, [Message(0, PLACED), *repeat(3, 15, at=5, kind=PLACED)], *faults, stop_at=100)

    assert run.rows[0].ended_at < 30
    assert run.rows[3].ended_at > 65


@case
def a_stop_ends_when_the_provider_answers_a_bad_probe(simulator):
    messages = [*repeat(3, 1), *repeat(40, 0, at=3, kind="NEWS", priority=HIGH, rejection=UNRECOGNISED)]
    run = play(simulator, messages, Fault(PRIMARY, 0, 5, Reply("CONNECT")), stop_at=100)

    assert measure_longest_delay(run, range(3)) < 15


@case
def emails_to_one_dead_address_do_not_get_the_provider_reported(simulator):
    run = play(simulator, repeat(6, 1, rejection=UNRECOGNISED, to="dead@example.com"), stop_at=100)

    assert run.audit_log == []
    assert count_calls(run, 0) < 15


@case
def bad_messages_fail_together_at_the_age_limit(simulator):
    run = play(simulator, repeat(8, 0, rejection=UNRECOGNISED), max_failing_seconds=300, stop_at=460)

    assert list_statuses(run, bad=True) == {"FAILED"}


@case
def a_transient_error_follows_the_retry_schedule(simulator):
    messages = [Message(1, rejection=LOCAL_ERROR), Message(10), Message(100), Message(500)]
    run = play(simulator, messages, max_attempts=3, stop_at=2000)

    assert run.rows[0].status == "FAILED"
    assert run.rows[0].attempt_count == 3
    assert count_calls(run, 0) == 3
    assert 150 < run.rows[0].ended_at < 185

    run = play(simulator, messages, max_attempts=2, stop_at=2000)
    assert run.rows[0].status == "FAILED"
    assert count_calls(run, 0) == 2


@case
def two_outages_with_a_success_between_them_fail_no_email(simulator):
    faults = Fault(PRIMARY, 0, 1, UNRECOGNISED), Fault(PRIMARY, 1.8, 100, UNRECOGNISED)
    play(simulator, [Message(0), Message(1.2)], *faults, stop_at=300)


@case
def a_quota_that_admits_only_new_messages_fails_no_email(simulator):
    messages = [Message(1), *(each for at in (100, 200, 300) for each in repeat(7, 0, at=at, priority=HIGH))]
    play(simulator, [Message(0), *messages], Fault(PRIMARY, 0, 400, UNRECOGNISED, 1, 100), stop_at=700)


@case
def an_error_that_other_messages_recover_from_is_no_evidence(simulator):
    # The first email is rejected three times by chance, and the others once.
    faults = [Fault(PRIMARY, at, seconds, UNRECOGNISED) for at, seconds in ((0, 0.5), (1.8, 2), (20, 1), (30, 12))]
    play(simulator, [Message(0), Message(1), Message(20)], *faults, stop_at=300)


@case
def messages_that_waited_for_an_outage_do_not_wait_for_bad_ones(simulator):
    bad = repeat(250, 0.2, at=5, kind="NEWS", rejection=UNRECOGNISED)
    for reply in (Reply("CONNECT"), LOCAL_ERROR):
        run = play(simulator, [*repeat(60, 0), *bad], Fault(PRIMARY, 0, 4, reply), stop_at=55)

        assert measure_longest_delay(run, range(60)) < 40
    bad = repeat(60, 0, at=0.5, kind="NEWS", rejection=UNRECOGNISED)
    play(simulator, [*repeat(5, 0), *bad], Fault(PRIMARY, 0, 8, UNRECOGNISED), stop_at=20)


@case
def a_deferred_email_is_not_retried_behind_bad_ones(simulator):
    bad = repeat(40, 0, kind="NEWS", rejection=UNRECOGNISED)
    greylisting = Fault(PRIMARY, 45, 1, LOCAL_ERROR)
    for good in (Message(45, "RESET"), Message(45, "NEWS", HIGH)):
        run = play(simulator, [good, *bad], greylisting, stop_at=100)

        assert measure_longest_delay(run, [0]) < 10


@case
def an_explicit_rejection_of_the_probe_ends_a_stop(simulator):
    unknown = repeat(60, 0, at=2, kind="NEWS", rejection=parse_smtp_reply("RCPT", "550 5.1.1 User unknown"))
    run = play(simulator, [Message(1, "RESET"), *unknown], Fault(PRIMARY, 0, 3, Reply("CONNECT")), stop_at=30)

    assert measure_longest_delay(run, [0]) < 15


@case
def an_accepted_bcc_does_not_turn_an_outage_into_failures(simulator):
    suspension = Fault(PRIMARY, 0, 100, UNRECOGNISED, spares_bcc=True)
    run = play(simulator, repeat(30, 2, has_bcc=True), suspension, stop_at=300)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]


@case
def brief_errors_do_not_renew_the_pause_of_a_bad_event(simulator):
    faults = [Fault(ERP, at, 1, Reply("HTTP", 503)) for at in (60, 120, 180)]
    order = Message(1, UPDATED, rejection=Reply("HTTP", 503, "", 30))
    run = play(simulator, [order, *repeat(50, 5, kind=PLACED)], *faults, stop_at=260)

    assert [action for _, action in run.audit_log] == ["hold", "lift"]


@case
def email_returns_from_the_fallback_to_the_primary(simulator):
    run = play(simulator, repeat(10, 3), Fault(PRIMARY, 0, 5, Reply("CONNECT")), has_fallback=True, stop_at=40)

    providers = [call.provider for call in run.calls if call.received]
    assert providers[0] == FALLBACK
    assert providers[-1] == PRIMARY


@case
def a_failed_probe_does_not_end_a_later_pause(simulator):
    messages = [*repeat(5, 0, kind=UPDATED, rejection=Reply("HTTP", 400)), Message(20, PLACED)]
    faults = Fault(ERP, 10, 1.5, Reply("HANG")), Fault(ERP, 20, 1, Reply("HTTP", 429, "", 90))
    run = play(simulator, messages, *faults, stop_at=130)

    assert not [call for call in run.calls if 21 < call.started_at < 110]


@case
def a_lost_response_is_no_evidence_against_a_message_that_requests_pauses(simulator):
    # The provider accepts the last email, but the service never learns that, so it honours every pause.
    limited = Message(0, "NEWS", key="a", rejection=Reply("HTTP", 429, retry_after_seconds=20))
    messages = [limited, Message(0, key="a"), Message(1, "NEWS", rejection=Reply("LOST"))]
    run = play(simulator, messages, email_protocol="postmark", max_failing_seconds=60, stop_at=200)

    assert any(call.received for call in run.calls if call.ended_at < run.rows[0].ended_at)
    assert 20 < run.rows[1].ended_at - run.rows[0].ended_at < 22
