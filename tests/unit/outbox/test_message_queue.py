"""The order in which a worker starts its queued messages, and how many may wait for a limit."""

from typing import Any
from uuid import uuid4

from outbox_mail.constants import Priority
from outbox_mail.errors import BusyError
from outbox_mail.outbox.deliver.job import DeliveryJob
from outbox_mail.outbox.deliver.message_queue import MessageQueue, QueuedMessage
from outbox_mail.outbox.limits.rate_limiter import LimitGroup

PIPELINE: Any = object()
BUSY = BusyError("slow", None, retry_after_seconds=0.25)


def add(queue: MessageQueue, count: int, provider: str = "slow", lane: str | None = None) -> list[QueuedMessage]:
    group = LimitGroup((provider,))
    messages = [
        QueuedMessage(PIPELINE, DeliveryJob(uuid4()), Priority.NORMAL, None, group, 0.0, lane=lane)
        for _ in range(count)
    ]
    queue.add(messages)
    return messages


def take(queue: MessageQueue, now: float) -> QueuedMessage:
    message = queue.peek(now)
    assert message
    queue.pop(message, now)
    return message


def deny(queue: MessageQueue, now: float) -> list[QueuedMessage]:
    """Find no slot for the next message, and return the messages that must be parked."""
    return queue.put_back(take(queue, now), BUSY, now)


def test_subqueue_at_a_limit_is_passed_over_and_keeps_its_place() -> None:
    queue = MessageQueue(4, 5)
    slow, quick = add(queue, 2), add(queue, 2, "quick")

    deny(queue, 0)

    assert [take(queue, now) for now in (0, 0.25, 0.25, 0.25)] == [quick[0], *slow, quick[1]]


def test_subqueue_takes_room_again_once_it_no_longer_meets_its_limit() -> None:
    queue = MessageQueue(4, 5)
    add(queue, 4)

    deny(queue, 0)

    assert [queue.get_room(Priority.NORMAL, now) for now in (0, 0.5, 2)] == [4, 4, 0]


def test_whole_subqueue_is_parked_after_the_longest_wait() -> None:
    queue = MessageQueue(4, 5)
    messages = add(queue, 3)

    assert [deny(queue, now) for now in range(6)] == [[]] * 6
    assert deny(queue, 6) == messages
    assert queue.peek(60) is None


def test_receipt_is_not_parked_with_the_newsletters_that_have_waited_too_long() -> None:
    queue = MessageQueue(8, 5)
    newsletter = add(queue, 3, lane="NEWS")
    for now in range(6):
        deny(queue, now)
    [receipt] = add(queue, 1, lane="RECEIPT")
    receipt.queued_at = 5.9

    assert deny(queue, 6) == newsletter
    assert list(queue) == [receipt]


def test_stalled_process_keeps_a_subqueue_that_was_moving() -> None:
    queue = MessageQueue(4, 5)
    add(queue, 100)
    for _ in range(50):
        take(queue, 0)

    assert deny(queue, 0) == []
    assert deny(queue, 60) == []


def test_subqueue_keeps_what_it_will_start_within_the_longest_wait() -> None:
    queue = MessageQueue(4, 5)
    messages = add(queue, 100)
    for _ in range(10):
        take(queue, 0)

    assert deny(queue, 0)[::-1] == messages[60:]


def test_denied_requests_do_not_count_as_throughput() -> None:
    queue = MessageQueue(4, 5)
    add(queue, 1)
    for step in range(10):
        deny(queue, step / 4)
    add(queue, 9)

    assert len(deny(queue, 2.5)) == 6


def test_templates_take_turns_in_a_subqueue_and_the_longest_overflows() -> None:
    queue = MessageQueue(5, 5)
    newsletter, receipts = add(queue, 6, lane="NEWS"), add(queue, 2, lane="RECEIPT")

    assert deny(queue, 0) == newsletter[3:][::-1]
    assert list(queue) == [newsletter[0], receipts[0], newsletter[1], receipts[1], newsletter[2]]


def add_for_account(queue: MessageQueue, account: str, provider: str, lanes: str) -> None:
    group = LimitGroup((provider,))
    queue.add(
        QueuedMessage(PIPELINE, DeliveryJob(uuid4()), Priority.NORMAL, None, group, 0.0, lane=lane, account=account)
        for lane in lanes
    )


def test_accounts_take_turns_and_templates_take_turns_within_an_account() -> None:
    queue = MessageQueue(8, 5)
    add_for_account(queue, "acme", "ses", "AABC")
    add_for_account(queue, "bolt", "ses", "AA")

    order = [take(queue, 0) for _ in range(6)]

    assert [f"{each.account} {each.lane}" for each in order] == [
        "acme A",
        "bolt A",
        "acme B",
        "bolt A",
        "acme C",
        "acme A",
    ]


def test_accounts_take_turns_at_their_shared_threads_and_the_backlog_overflows() -> None:
    queue = MessageQueue(4, 5)
    add_for_account(queue, "acme", "erp/acme", "AAAAA")
    add_for_account(queue, "bolt", "erp/bolt", "A")

    overflow = queue.put_back(take(queue, 0), BusyError("erp", None, retry_after_seconds=0.25), 0)

    assert [(each.account, each.shared_group) for each in overflow] == [("acme", LimitGroup(("erp",)))] * 2
    assert queue.peek(0) is None
    assert [take(queue, 0.25).account for _ in range(4)] == ["acme", "bolt", "acme", "acme"]


def test_account_at_its_own_limit_leaves_the_shared_subqueue() -> None:
    queue = MessageQueue(4, 5)
    add_for_account(queue, "acme", "erp/acme", "A")
    add_for_account(queue, "bolt", "erp/bolt", "A")
    queue.put_back(take(queue, 0), BusyError("erp", None, retry_after_seconds=0.25), 0)

    queue.put_back(take(queue, 0.25), BusyError("erp/acme", None, retry_after_seconds=0.25), 0.25)

    assert take(queue, 0.25).account == "bolt"
    assert queue.peek(0.25) is None
    assert take(queue, 0.5).account == "acme"
