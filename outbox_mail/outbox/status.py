"""Defines the four message statuses and the allowed transitions between them.

The UPDATE statements in ``transitions.py``, the CHECK constraints in ``columns.py``, the transition tests and the
state diagram in the documentation are all derived from these definitions.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Status(StrEnum):
    """The delivery status of a message. Only SENT is final."""

    PENDING = "PENDING"
    """Waiting for its due time, the relay, a worker, an earlier message or the end of a hold."""
    SENDING = "SENDING"
    """Claimed by one worker under a lease. The reaper recovers the message if the lease expires."""
    SENT = "SENT"
    """Accepted by the provider, which does not prove final delivery. Kept until retention removes it."""
    FAILED = "FAILED"
    """A dead letter, with an error code. Kept until retention removes it.

    Only an operator can requeue it. It becomes SENT if a worker later reports that the provider accepted it.
    """


@dataclass(frozen=True, slots=True)
class Transition:
    """An allowed change of a message's status.

    If ``needs_claim`` is true, only the worker that currently holds the claim on the message may make the change. If
    ``counts_attempt`` is true, the change increments the message's attempt count.
    """

    name: str
    sources: frozenset[Status]
    target: Status
    needs_claim: bool = False
    counts_attempt: bool = False


def _define_transition(
    name: str, *sources: Status, to: Status, needs_claim: bool = False, counts_attempt: bool = False
) -> Transition:
    return Transition(name, frozenset(sources), to, needs_claim, counts_attempt)


_PENDING, _SENDING, _SENT, _FAILED = Status.PENDING, Status.SENDING, Status.SENT, Status.FAILED

CLAIM: Final = _define_transition("claim", _PENDING, to=_SENDING)
# Acceptance always wins: the message was sent, even if the row has since been reclaimed or marked FAILED.
ACCEPT: Final = _define_transition("accept", _SENDING, _PENDING, _FAILED, to=_SENT)
RETRY: Final = _define_transition("retry", _SENDING, to=_PENDING, needs_claim=True, counts_attempt=True)
FAIL: Final = _define_transition("fail", _SENDING, to=_FAILED, needs_claim=True, counts_attempt=True)
# For causes unrelated to the message, such as a hold, a configuration error or a shutdown.
RELEASE: Final = _define_transition("release", _SENDING, to=_PENDING, needs_claim=True)
REAP: Final = _define_transition("reap", _SENDING, to=_PENDING)
# The lease expired on a message that must not be retried: an at-most-once or poison message.
GIVE_UP: Final = _define_transition("give_up", _SENDING, to=_FAILED)
EXPIRE: Final = _define_transition("expire", _PENDING, to=_FAILED)
CANCEL: Final = _define_transition("cancel", _PENDING, to=_FAILED)
REQUEUE: Final = _define_transition("requeue", _FAILED, to=_PENDING)

TRANSITIONS: Final = (CLAIM, ACCEPT, RETRY, FAIL, RELEASE, REAP, GIVE_UP, EXPIRE, CANCEL, REQUEUE)

STATUS_TIMESTAMPS: Final = {_SENDING: "locked_at", _SENT: "sent_at", _FAILED: "failed_at"}
"""The timestamp column of each status. ``transitions.py`` sets it on entering the status and clears it on leaving."""

REMOVABLE_STATUSES: Final = frozenset({_SENT, _FAILED})
"""The only statuses that retention may remove."""
