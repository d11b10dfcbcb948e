"""A task's wait for room in a worker's queue."""

import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from outbox_mail.constants import Priority
from outbox_mail.outbox.deliver import channel_queue
from outbox_mail.outbox.deliver.channel_queue import ChannelQueue

TIMEOUT_SECONDS = 0.5
STEP_SECONDS = 0.25


class BusyChannel:
    """A full queue on a simulated clock. At each step, an earlier task takes the room that has become free."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, other_priority: Priority, *, other_tasks: int) -> None:
        self.now, self._room = 0.0, 0
        self._other_priority, self._other_tasks = other_priority, other_tasks
        monkeypatch.setattr(channel_queue, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.channel = ChannelQueue(None, SimpleNamespace(get_room=lambda *_: self._room), threading.Lock())
        self.channel.not_full = SimpleNamespace(wait=self._advance, notify_all=lambda: None)

    def _advance(self, _seconds: float) -> None:
        self.now += STEP_SECONDS
        self._room = 1
        if self._other_tasks:
            self._other_tasks -= 1
            # That task is first in line, although this single thread calls it later.
            with mock.patch.dict(self.channel._submitters, {self._other_priority: []}):
                self.wait_for_room(self._other_priority)
            self._room = 0

    def wait_for_room(self, priority: Priority) -> None:
        self.channel.wait_for_room(priority, TIMEOUT_SECONDS, lambda: False)


def test_queue_that_keeps_accepting_tasks_is_not_overfilled(monkeypatch: pytest.MonkeyPatch) -> None:
    busy = BusyChannel(monkeypatch, Priority.BULK, other_tasks=7)

    busy.wait_for_room(Priority.BULK)

    assert busy.now == 8 * STEP_SECONDS
    assert busy.channel.overfilled == set()


def test_tasks_of_another_priority_do_not_extend_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    busy = BusyChannel(monkeypatch, Priority.NORMAL, other_tasks=7)

    busy.wait_for_room(Priority.BULK)

    assert busy.now == TIMEOUT_SECONDS
    assert busy.channel.overfilled == {Priority.BULK}
