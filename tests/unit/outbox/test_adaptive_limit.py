"""The rule by which a limit is learned from a provider's refusals."""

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


def refuse(estimate: Estimate, now: float, *, has_accepted: bool = False, kind: Overload = Overload.RATE) -> Estimate:
    return report(estimate, Feedback(has_accepted=has_accepted, refused=1, refused_send_at=now), now, kind)


def send_backlog(estimate: Estimate, seconds: range) -> Estimate:
    for now in seconds:
        estimate = report(estimate, Feedback(has_accepted=True, was_held_back=True), now)
    return estimate


def test_acceptances_alone_create_no_limit() -> None:
    assert apply_feedback(Overload.RATE, None, Feedback(has_accepted=True), 0) is None


def test_limit_starts_at_what_all_processes_got_accepted() -> None:
    assert report(start(6), Feedback(refused=1, accepted_without_limit=4), 0.1).value == 10


def test_occasional_refusal_lowers_the_limit_gently() -> None:
    assert refuse(start(10), 2, has_accepted=True).value == 8.5


def test_refusals_of_one_round_lower_the_limit_once() -> None:
    lowered = refuse(start(10), 2, has_accepted=True)

    assert refuse(lowered, 2.5).value == lowered.value


def test_limit_is_halved_while_nothing_is_accepted() -> None:
    assert refuse(start(10), 2).value == 5


@pytest.mark.parametrize(("kind", "lowest"), [(Overload.RATE, 0.4), (Overload.CONCURRENCY, 1)])
def test_limit_never_reaches_zero(kind: Overload, lowest: float) -> None:
    estimate = start(10, kind)
    for now in range(2, 100, 2):
        estimate = refuse(estimate, now, kind=kind)

    assert estimate.value == lowest


def test_limit_grows_a_hundredfold_within_half_a_minute() -> None:
    assert send_backlog(refuse(start(10), 7, has_accepted=True), range(8, 37)).value > 1000


@pytest.mark.parametrize(
    "feedback", [Feedback(has_accepted=True), Feedback(was_held_back=True)], ids=["unneeded", "untested"]
)
def test_limit_grows_only_if_it_is_needed_and_sends_succeed(feedback: Feedback) -> None:
    assert report(start(10), feedback, 5).value == 10


def test_limit_that_holds_nothing_back_is_forgotten() -> None:
    assert apply_feedback(Overload.RATE, start(10), Feedback(has_accepted=True), FORGET_SECONDS + 1) is None


def test_rate_from_a_single_refusal_is_dropped_although_it_holds_messages_back() -> None:
    stray = report(None, Feedback(refused=1, accepted_without_limit=1), 0)

    assert apply_feedback(Overload.RATE, stray, Feedback(was_held_back=True), 2) is None


def test_limit_is_kept_through_a_stated_pause() -> None:
    paused = report(None, Feedback(refused=1, accepted_without_limit=10, pause_seconds=50), 0)

    assert not paused.is_expired(55)


def test_limit_grows_by_one_percent_after_a_refusal() -> None:
    lowered = refuse(start(10), 2, has_accepted=True)

    assert send_backlog(lowered, range(3, 4)).value == pytest.approx(1.01 * lowered.value)


def test_limit_doubles_after_a_halving() -> None:
    assert send_backlog(refuse(start(10), 2), range(3, 5)).value == 20


def test_rate_recovers_slowly_after_a_provider_has_refused_everything_for_most_of_a_minute() -> None:
    estimate = start(30)
    for now in range(2, 58, 2):
        estimate = refuse(estimate, now)

    assert send_backlog(estimate, range(60, 70)).value < 1
    assert send_backlog(estimate, range(60, 90)).value > 30
