"""Collect the outcomes of messages that were submitted to the thread pool together."""

import threading
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.constants import UNSUBSCRIBED_CODE
from outbox_mail.outbox.signals import Accepted, AcceptedAgain, Cancelled, Failed, Released, Retried, Signal, Withdrawn

MAX_BATCH_SIZE: Final = 500
"""The size at which a batch stops accepting successors, so that a busy ordering key cannot keep it open forever."""

_GROUPS: Final = ("failed", "unknown", "retry", "deferred", "unfinished", "skipped", "remarks")
"""The groups that precede ``sent`` in a summary, most serious first."""


class Outcome(NamedTuple):
    """The outcome of a message: its group in the batch summary, such as ``deferred``, and a reason code."""

    group: str
    code: str | None


class DeliveryBatch:
    """Tracks messages that were submitted together until each has an outcome. This class is thread-safe.

    Follow-up messages (successors), such as the next message with the same ordering key, can join the batch later.
    """

    def __init__(self, ids: Sequence[UUID]) -> None:
        self._ids = list(ids)
        self._outcomes: list[tuple[UUID, Signal | Outcome]] = []
        self._lock = threading.Lock()
        self._finished = threading.Event()
        self.takes_successors = True
        if not ids:
            self._finished.set()

    def add_successor(self, id_: UUID) -> bool:
        """Add a follow-up message to the batch. Return False if the batch is full or closed.

        This reopens a finished batch, so a thread other than the one that waits for the batch must call it before
        recording the outcome of the preceding message.
        """
        with self._lock:
            if not self.takes_successors or len(self._ids) >= MAX_BATCH_SIZE:
                return False
            self._ids.append(id_)
            self._finished.clear()
            return True

    def count_unfinished(self) -> int:
        """Return the number of messages that have no outcome yet."""
        with self._lock:
            return len(self._ids) - len(self._outcomes)

    def record(self, id_: UUID, outcome: Signal | Outcome) -> None:
        """Store the outcome of one message."""
        with self._lock:
            self._outcomes.append((id_, outcome))
            if len(self._outcomes) == len(self._ids):
                self._finished.set()

    def defer(self, ids: Iterable[UUID], code: str) -> None:
        """Record that the messages were not attempted, and that the relay will publish them again."""
        for id_ in ids:
            self.record(id_, Outcome("deferred", code))

    def wait(self, timeout_seconds: float) -> bool:
        """Wait until every message has an outcome. Return False on timeout."""
        return self._finished.wait(timeout_seconds)

    def summarize(self) -> dict[str, Any]:
        """Return the message ids grouped by outcome and reason code, as ``{group: {code: [ids]}}``.

        Failures come first, and empty groups are omitted. The ``sent`` group is a plain list of ids. If a sent message
        has a code, such as ``some_recipients_refused``, it is also listed in the ``remarks`` group.
        """
        groups: dict[str, Any] = {group: {} for group in _GROUPS}
        groups["sent"] = []
        for key, outcome in self._collect_latest_outcomes().items():
            group, code = _classify(outcome)
            if group == "sent":
                groups["sent"].append(key)
                if code:
                    groups["remarks"].setdefault(code, []).append(key)
            else:
                groups[group].setdefault(code, []).append(key)
        return {group: messages for group, messages in groups.items() if messages}

    def _collect_latest_outcomes(self) -> dict[str, Signal | Outcome]:
        with self._lock:
            outcomes = list(self._outcomes)
            if len(outcomes) < len(self._ids):
                unfinished = Counter(self._ids) - Counter(id_ for id_, _ in outcomes)
                outcomes += [(id_, Outcome("unfinished", "in_progress")) for id_ in unfinished]
        latest: dict[str, Signal | Outcome] = {}
        for id_, outcome in outcomes:
            key = str(id_)
            # A failed claim on a second copy of an id must not hide the attempt.
            if key not in latest or not isinstance(outcome, Withdrawn):
                latest[key] = outcome
        return latest


def _classify(outcome: Signal | Outcome) -> tuple[str, str | None]:
    match outcome:
        case Accepted():
            group, code = "sent", outcome.remark_code
        case AcceptedAgain():
            group, code = "sent", "duplicate"
        case Failed():
            group, code = "failed", outcome.error_code
        case Retried():
            group, code = "retry", outcome.error_code
        case Released():
            group, code = "deferred", outcome.error_code
        case Cancelled():
            group, code = "skipped", UNSUBSCRIBED_CODE if outcome.error_code == UNSUBSCRIBED_CODE else "cancelled"
        case Withdrawn(reason="finished" | "taken" | "gone" | "expired"):
            group, code = "skipped", outcome.reason
        case Withdrawn():
            group, code = "deferred", outcome.reason
        case Outcome():
            group, code = outcome
        case _:
            group, code = "unknown", "claim_lost"
    return group, code
