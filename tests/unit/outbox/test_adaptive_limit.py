"""The rule by which a limit is learned from a provider's refusals."""

from __future__ import annotations

import pytest

from outbox_mail.errors import Overload
from outbox_mail.outbox.policy.adaptive_limit import FORGET_SECONDS, Estimate, Feedback, apply_feedback


def report(estimate: Estimate | None, feedback: Feedback, now: float, kind: Overload = Overload.RATE) -> Estimate:
    updated = apply_feedback(kind, estimate, feedback, now)
    assert updated is not None
    assert updated.is_plausible(kind, now)
    return updated


def start(accepted: float, kind: Overload = Overload.RATE) -> Estimate:
    return report(None, Feedback(refused=2, accepted_without_limit=accepted), 0, kind)


def refuse(estimate: Estimate, now: float, *, accepted: int = 0, kind: Overload = Overload.RATE) -> Estimate:
    return report(estimate, Feedback(accepted=accepted, refused=1, refused_send_at=now), now, kind)


def send_backlog(estimate: Estimate, seconds: range) -> Estimate:
    for now in seconds:
        estimate = report(estimate, Feedback(accepted=round(estimate.value), was_held_back=True), now)
    return estimate


def test_acceptances_alone_create_no_limit() -> None:
    assert apply_feedback(Overload.RATE, None, Feedback(accepted=100), 0) is None


def test_limit_starts_at_what_all_processes_got_accepted() -> None:
    assert report(start(6), Feedback(refused=1, accepted_without_limit=4), 0.1).value == 10


def test_occasional_refusal_lowers_the_limit_gently() -> None:
    assert 8.5 < refuse(start(10), 2, accepted=20).value < 9.5


def test_refused_increase_returns_to_the_last_accepted_rate() -> None:
    raised = send_backlog(start(10), range(1, 2))

    assert refuse(raised, 1.5).value == 10 < raised.value


def test_full_windows_keep_the_rate_below_a_refused_value() -> None:
    estimate = refuse(start(10), 7, accepted=70)
    for now in range(8, 60):
        estimate = report(estimate, Feedback(accepted=9, was_held_back=True, has_filled_window=True), now)

    assert 9.2 < estimate.value < 10


def test_refusals_of_one_round_lower_the_limit_once() -> None:
    lowered = refuse(start(10), 2, accepted=20)

    assert refuse(lowered, 2.5).value == lowered.value


def test_limit_is_halved_while_nothing_is_accepted() -> None:
    assert refuse(start(10), 2).value == 5


def test_limit_is_halved_when_the_provider_accepts_far_less() -> None:
    lowered = refuse(start(100), 2, accepted=200)

    assert refuse(lowered, 4, accepted=20).value == lowered.value / 2


@pytest.mark.parametrize(("kind", "lowest"), [(Overload.RATE, 0.4), (Overload.CONCURRENCY, 1)])
def test_limit_never_reaches_zero(kind: Overload, lowest: float) -> None:
    estimate = start(10, kind)
    for now in range(2, 100, 2):
        estimate = refuse(estimate, now, kind=kind)

    assert estimate.value == lowest


def test_new_rate_stays_at_one_a_second_although_nothing_is_accepted() -> None:
    estimate = start(0)

    assert [refuse(estimate, now).value for now in (11, 13)] == [1, 0.5]


def test_limit_stays_below_a_refused_value_for_ten_seconds() -> None:
    assert send_backlog(refuse(start(10), 7, accepted=70), range(8, 18)).value < 10


def test_early_refusal_does_not_end_the_search() -> None:
    assert send_backlog(refuse(start(3), 2, accepted=6), range(3, 7)).value > 5


def test_limit_grows_a_hundredfold_within_half_a_minute() -> None:
    assert send_backlog(refuse(start(10), 7, accepted=70), range(8, 37)).value > 1000


@pytest.mark.parametrize("feedback", [Feedback(accepted=5), Feedback(was_held_back=True)], ids=["unneeded", "untested"])
def test_limit_grows_only_if_it_is_needed_and_sends_succeed(feedback: Feedback) -> None:
    assert report(start(10), feedback, 5).value == 10


def test_rate_resumes_at_its_average_after_a_minute_was_used_up() -> None:
    estimate = start(30)
    for now in range(2, 60, 2):
        estimate = refuse(estimate, now)

    assert 0.4 < report(estimate, Feedback(accepted=1), 60).value < 0.5


def test_limit_that_holds_nothing_back_is_forgotten() -> None:
    assert apply_feedback(Overload.RATE, start(10), Feedback(accepted=1), FORGET_SECONDS + 1) is None


def test_rate_from_a_single_refusal_is_dropped_although_it_holds_messages_back() -> None:
    stray = report(None, Feedback(refused=1, accepted_without_limit=1), 0)

    assert apply_feedback(Overload.RATE, stray, Feedback(was_held_back=True), 2) is None


def test_limit_is_kept_through_a_stated_pause() -> None:
    paused = report(None, Feedback(refused=1, accepted_without_limit=10, pause_seconds=50), 0)

    assert not paused.is_expired(55)


def test_refused_extra_connection_returns_to_the_previous_number() -> None:
    kind = Overload.CONCURRENCY
    raised = report(start(3, kind), Feedback(accepted=30, was_held_back=True), 1, kind)

    assert (int(raised.value), int(refuse(raised, 1.5, kind=kind).value)) == (4, 3)


@pytest.mark.parametrize(("accepted", "connections"), [(29, 3), (30, 4)])
def test_refused_connection_is_tried_again_when_acceptances_have_doubled(accepted: int, connections: int) -> None:
    kind = Overload.CONCURRENCY
    raised = report(start(3, kind), Feedback(accepted=27, was_held_back=True), 1, kind)
    lowered = refuse(raised, 1.5, kind=kind)

    assert int(report(lowered, Feedback(accepted=accepted, was_held_back=True), 3, kind).value) == connections


def test_concurrency_returns_soon_after_a_stray_refusal() -> None:
    kind = Overload.CONCURRENCY
    lowered = refuse(start(3, kind), 2, accepted=60, kind=kind)
    raised = report(lowered, Feedback(accepted=20, was_held_back=True), 3, kind)

    assert (int(lowered.value), int(raised.value)) == (2, 3)


def test_many_refusals_lower_the_limit_to_the_accepted_share() -> None:
    lowered = refuse(start(20), 2, accepted=40)

    assert report(lowered, Feedback(accepted=27, refused=9, refused_send_at=4), 4).value == lowered.value * 0.75
