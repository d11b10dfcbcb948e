"""How messages suspected of crashing a worker share a process with ordinary messages."""

import pytest

from outbox_mail.constants import Priority
from outbox_mail.outbox.deliver.poison_isolation import IsolationSchedule


@pytest.fixture
def schedule() -> IsolationSchedule:
    """A schedule that has been draining the thread "slow" since second 1."""
    schedule = IsolationSchedule(120)
    assert schedule.try_start_normal_delivery("slow", 0, Priority.NORMAL)
    schedule.update_isolation_period(1, has_suspects=True)
    return schedule


def test_urgent_messages_pass_a_slow_delivery_but_cannot_starve_a_suspect(schedule: IsolationSchedule) -> None:
    assert not schedule.try_start_normal_delivery("a", 2, Priority.NORMAL)
    assert schedule.try_start_normal_delivery("a", 2, Priority.HIGH)

    assert not schedule.try_start_isolated_delivery("b", 2)

    schedule.finish_delivery("slow")
    assert schedule.try_start_isolated_delivery("b", 3)


def test_only_urgent_messages_start_beside_a_suspect(schedule: IsolationSchedule) -> None:
    schedule.finish_delivery("slow")
    assert schedule.try_start_isolated_delivery("a", 2)

    schedule.update_isolation_period(100, has_suspects=True)

    assert not schedule.try_start_normal_delivery("b", 100, Priority.NORMAL)
    assert not schedule.try_start_isolated_delivery("b", 100)
    assert schedule.try_start_normal_delivery("b", 100, Priority.HIGH)


def test_ordinary_messages_get_as_much_time_as_the_suspects_had(schedule: IsolationSchedule) -> None:
    started = ""
    for step in range(7):
        now = 2.5 + step
        schedule.finish_delivery("slow")
        schedule.update_isolation_period(now, has_suspects=True)
        if schedule.try_start_isolated_delivery("slow", now):
            started += "S"
        elif schedule.try_start_normal_delivery("slow", now, Priority.BULK):
            started += "."

    assert started == "SS....S"


def test_a_suspect_waits_for_a_message_that_was_reserved_before_its_isolation() -> None:
    schedule = IsolationSchedule(timeout_seconds=60)
    schedule.try_start_normal_delivery("busy", 1, Priority.NORMAL)
    schedule.update_isolation_period(2, has_suspects=True)
    # The thread pool renews the time when the thread begins the message.
    schedule.started_at["busy"] = 3

    assert not schedule.try_start_isolated_delivery("idle", 4)
    schedule.finish_delivery("busy")
    assert schedule.try_start_isolated_delivery("idle", 5)
