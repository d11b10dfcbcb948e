"""Concurrent writers share one statement, and each gets its own result."""

import threading
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from outbox_mail.outbox.deliver.group_commit import GroupCommit
from outbox_mail.testing.waiting import wait_until


class BlockingWriter:
    """A writer that blocks until released and records each batch."""

    def __init__(self) -> None:
        self.groups: list[list[int]] = []
        self.may_write = threading.Semaphore(0)
        self.commits = GroupCommit(self.write)

    def write(self, numbers: Sequence[int]) -> list[str]:
        self.groups.append(list(numbers))
        assert self.may_write.acquire(timeout=60)
        if 13 in numbers:
            raise ValueError("13")
        return [str(number) for number in numbers]


def begin(pool: ThreadPoolExecutor, writer: BlockingWriter, *numbers: int) -> list[Future[str]]:
    """Start one write and queue the remaining ones behind it."""
    first = pool.submit(writer.commits.submit, 1)
    wait_until(lambda: writer.groups == [[1]])
    rest = []
    for number in numbers:
        rest.append(pool.submit(writer.commits.submit, number))
        wait_until(lambda: len(writer.commits._waiting) == len(rest))
    return [first, *rest]


def test_single_writer_does_not_wait() -> None:
    book = BlockingWriter()
    book.may_write.release(2)

    assert [book.commits.submit(number) for number in (1, 2)] == ["1", "2"]
    assert book.groups == [[1], [2]]


def test_queued_writes_are_batched_and_errors_affect_only_their_batch() -> None:
    book = BlockingWriter()
    with ThreadPoolExecutor(5) as pool:
        first, *rest = begin(pool, book, 2, 13, 4)
        book.may_write.release()
        assert first.result(30) == "1"
        wait_until(lambda: len(book.groups) == 2)
        late = pool.submit(book.commits.submit, 5)
        wait_until(lambda: book.commits._waiting)
        book.may_write.release(2)

        for each in rest:
            with pytest.raises(ValueError, match="13"):
                each.result(30)
        assert late.result(30) == "5"
    assert book.groups == [[1], [2, 13, 4], [5]]


def test_batch_includes_the_requests_that_arrive_while_its_writer_wakes() -> None:
    book = BlockingWriter()
    with ThreadPoolExecutor(3) as pool:
        first, second = begin(pool, book, 2)
        # Keep the next writer asleep after it has been chosen.
        [waiting] = book.commits._waiting
        real_wakeup, waiting.wakeup = waiting.wakeup, Mock(acquire=waiting.wakeup.acquire)
        book.may_write.release(3)
        assert first.result(30) == "1"
        late = pool.submit(book.commits.submit, 3)
        wait_until(lambda: any(each.request == 3 for each in book.commits._waiting))

        real_wakeup.release()

        assert [second.result(30), late.result(30)] == ["2", "3"]
    assert book.groups == [[1], [2, 3]]


def test_writes_continue_after_error() -> None:
    book = BlockingWriter()
    book.may_write.release(2)

    with pytest.raises(ValueError, match="13"):
        book.commits.submit(13)

    assert book.commits.submit(2) == "2"
