"""The order in which waiting threads get a database connection."""

from concurrent.futures import ThreadPoolExecutor

from outbox_mail.outbox.db.connection_quota import ConnectionQuota
from outbox_mail.testing.waiting import wait_until


def serve(*names: str) -> list[str]:
    """Line up one thread for each name behind a used-up quota, and return the order in which they are served."""
    quota = ConnectionQuota(1)
    served = []

    def take_turn(name: str) -> None:
        if quota.acquire(60, is_urgent=name.startswith("urgent")):
            served.append(name)
            quota.release()

    assert quota.acquire(0)
    with ThreadPoolExecutor(len(names)) as threads:
        for count, name in enumerate(names, 1):
            threads.submit(take_turn, name)
            wait_until(lambda count=count: len(quota._urgent) + len(quota._others) == count, 60, "the thread waits")
        quota.release()
        take_turn("latecomer")
    return served


def test_running_thread_does_not_pass_the_waiting_ones() -> None:
    assert serve("first", "second") == ["first", "second", "latecomer"]


def test_urgent_threads_go_first_in_their_own_order() -> None:
    assert serve("other", "urgent 1", "urgent 2") == ["urgent 1", "urgent 2", "other", "latecomer"]


def test_thread_that_timed_out_takes_no_connection() -> None:
    quota = ConnectionQuota(1)
    assert quota.acquire(0)
    assert not quota.acquire(0)
    quota.release()
    assert quota.acquire(0)
