"""Writes down what becomes of messages, and says so.

Senders that have something to write at the same moment share statements and commits, and a sender's next message is
claimed while its last one becomes SENT. Who calls here sees nothing of that. Without the second, a worker with 48
senders takes a tenth more processor time for a mail (``make bench ARGS="capacity"``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol, TypeVar
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.errors import DatabaseUnavailableError
from outbox_mail.outbox import relay_queries, transitions
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.group_commit import GroupCommit
from outbox_mail.outbox.holds.parking import next_in_turn
from outbox_mail.outbox.partial_delivery import (
    SecretRemover,
    begin_settlement,
    expire_and_settle,
    has_accepted_recipient,
    settle_failures,
)
from outbox_mail.outbox.records import Acceptance, Failure, Outbox
from outbox_mail.outbox.signals import (
    Accepted,
    AcceptedAgain,
    Claimed,
    ClaimLost,
    Failed,
    Released,
    Retried,
    Signals,
    Withdrawn,
)

T = TypeVar("T")

_CLAIM_PATIENCE_SECONDS: Final = 60.0
"""How long a sender waits for a database that is down before it drops an id; the relay publishes it again."""
_RECORD_PATIENCE_SECONDS: Final = 900.0
"""How long it tries to write down what became of a message. Acceptance counts even after the lease."""


class Countdowns(Protocol):
    """Waits that the broker carries, so that no relay has to find out that they are over."""

    def reserve(self, delay_seconds: float) -> bool:
        """Whether a wait of so many seconds may go out."""

    def send(self, id_: UUID, priority: Priority, delay_seconds: float) -> bool:
        """Send a wait that was reserved. False: the broker did not take it."""


class _Claim(NamedTuple):
    id: UUID
    at_most_once: Sequence[str]
    isolated: bool = False


class _Step(NamedTuple):
    """What one sender wants written: that its message was accepted, that it takes the next one, or both."""

    acceptance: Acceptance | None
    claim: _Claim | None
    ordering_key: str | None = None
    """Of the accepted message."""


_Turn = tuple[Priority, UUID]


class _Written(NamedTuple):
    accepted: bool
    row: dict[str, Any] | None
    next_in_turn: _Turn | None


class _Own(threading.local):
    """What a sender has from its last message."""

    at_most_once: Sequence[str] = ()
    brought: dict[str, Any] | None = None
    """The next message, if it was claimed along."""
    turn_of: UUID | None = None
    """The message with whose acceptance ``next_in_turn`` was looked for."""
    next_in_turn: _Turn | None = None


class Ledger:
    """One instance serves all threads of a process. ``only_provider`` and ``staging`` are those of every claim."""

    def __init__(
        self,
        database: Database,
        outbox: Outbox,
        signals: Signals,
        *,
        only_provider: str | None,
        staging: str | None,
        countdowns: Countdowns | None,
        remove_secrets: SecretRemover | None = None,
    ) -> None:
        self._remove_secrets = remove_secrets
        self._database, self._outbox, self._signals = database, outbox, signals.of(outbox.name)
        self._only_provider, self._staging, self._countdowns = only_provider, staging, countdowns
        self._steps: GroupCommit[_Step, _Written] = GroupCommit(self._write_all)
        self._own = _Own()

    def claim(self, id_: UUID, at_most_once: Callable[[], Sequence[str]], *, isolated: bool) -> dict[str, Any] | str:
        """Claim a message and return its row, or the reason from ``transitions.withdraw`` if it cannot be claimed.

        A suspect is claimed only if the caller is ``isolated``.

        Raises ``DatabaseUnavailableError`` when the database stays away.
        """
        row: dict[str, Any] | str | None = self._own.brought
        self._own.brought = None
        # What is claimed already must not be lost to an error of this.
        with suppress(*[DatabaseUnavailableError] if row else []):
            self._own.at_most_once = at_most_once()
        if row is None:
            claim = _Claim(id_, self._own.at_most_once, isolated)
            written = self._together(_Step(None, claim))
            row = (written and written.row) or self._claim_alone(claim)
        if isinstance(row, str):
            self._signals.emit(Withdrawn(id_, row))
            if row == "expired":
                self._expire(id_)
            return row
        first_try_seconds = row["age_seconds"] if row["claims"] == 1 else None
        provider = row[self._outbox.route] if self._outbox.route else None
        self._signals.emit(Claimed(id_, row[self._outbox.kind], row["waited_seconds"], first_try_seconds, provider))
        return row

    def accept(
        self,
        message: ClaimedMessage,
        acceptance: Acceptance,
        *,
        send_seconds: float,
        refused_recipients: int,
        following: UUID | None,
    ) -> None:
        """SENT, whoever holds the row by now. ``following``: what this sender claims next; it may be claimed along."""
        claim = _Claim(following, self._own.at_most_once) if following else None
        written = self._together(_Step(acceptance, claim, message.ordering_key))
        self._own.brought = written and written.row
        if written and written.accepted:
            recorded = True
            self._own.turn_of, self._own.next_in_turn = message.id, written.next_in_turn
        else:
            moved, tries = self._write(
                lambda connection: transitions.accept_all(connection, self._outbox, [acceptance], waits=True)
            )
            # After a try that broke off, "SENT already" may be that try's own work.
            recorded = bool(moved) or tries > 1 or written is None
        if recorded:
            self._signals.emit(
                Accepted(
                    message.id,
                    message.kind,
                    acceptance.provider,
                    send_seconds,
                    message.attempt_count,
                    refused_recipients,
                    acceptance.note and acceptance.note[0],
                )
            )
        else:
            self._signals.emit(AcceptedAgain(message.id, message.kind, acceptance.provider))

    def retry(self, message: ClaimedMessage, failure: Failure, delay_seconds: float) -> None:
        """Back to PENDING, one attempt used up."""
        countdowns = self._countdowns if self._countdowns and self._countdowns.reserve(delay_seconds) else None
        if not self._move(
            "retry", message, failure, transitions.retry, delay_seconds=delay_seconds, countdown=countdowns is not None
        ):
            return
        attempts = message.attempt_count + 1
        self._signals.emit(
            Retried(
                message.id, message.kind, failure.code, failure.error_class, attempts, delay_seconds, failure.provider
            )
        )
        if countdowns and not countdowns.send(message.id, Priority(message.priority), delay_seconds):
            self.write(lambda connection: relay_queries.unpublish(connection, self._outbox, [message.id]))

    def fail(self, message: ClaimedMessage, failure: Failure) -> None:
        """End the message: FAILED, or SENT if one of its recipients was accepted."""
        failed = Failed(message.id, message.kind, failure.code, message.attempt_count + 1, failure.provider)
        signal: Accepted | Failed = failed

        def fail_and_settle(connection: Connection[Any], *arguments: Any) -> bool:
            nonlocal signal
            with begin_settlement(connection):
                if moved := transitions.fail(connection, *arguments):
                    [signal] = settle_failures(connection, self._outbox, [failed], self._remove_secrets)
            return moved

        is_partial = has_accepted_recipient(message.outcomes) or has_accepted_recipient(failure.outcomes)
        if self._move("fail", message, failure, fail_and_settle if is_partial else transitions.fail):
            self._signals.emit(signal)

    def release(
        self, message: ClaimedMessage, failure: Failure, delay_seconds: float | None, *, hold_id: int | None
    ) -> None:
        """Back to PENDING with no attempt counted, as ``transitions.release`` has it."""
        if self._move("release", message, failure, transitions.release, delay_seconds=delay_seconds, hold_id=hold_id):
            seconds = delay_seconds or 0.0
            self._signals.emit(
                Released(message.id, message.kind, failure.code, failure.error_class, seconds, failure.provider)
            )

    def next_in_turn(self, message: ClaimedMessage) -> _Turn | None:
        """The next of a message's ordering key, which else would wait for the relay to find out."""
        if message.ordering_key is None:
            return None
        if self._own.turn_of == message.id:
            return self._own.next_in_turn
        with suppress(DatabaseUnavailableError), self._database.connection() as connection:
            return next_in_turn(connection, self._outbox, [message.ordering_key]).get(message.ordering_key)
        return None

    def write(self, operation: Callable[[Connection[Any]], T]) -> T:
        """Run what belongs to a message's outcome until it gets through."""
        return self._write(operation)[0]

    def _write(self, operation: Callable[[Connection[Any]], T]) -> tuple[T, int]:
        return self._database.persist(operation, patience_seconds=_RECORD_PATIENCE_SECONDS, until_stop=False)

    def _move(
        self, name: str, message: ClaimedMessage, failure: Failure, transition: Callable[..., bool], **options: Any
    ) -> bool:
        moved, tries = self._write(
            lambda connection: transition(connection, self._outbox, message.id, message.claims, failure, **options)
        )
        if not moved and tries == 1:
            self._signals.emit(ClaimLost(message.id, name))
        return moved

    def _together(self, step: _Step) -> _Written | None:
        """None: nobody knows whether it was written."""
        try:
            return self._steps.submit(step)
        except Exception:  # noqa: BLE001 - it may be about another sender's message
            return None

    def _write_all(self, steps: Sequence[_Step]) -> list[_Written]:
        acceptances = [step.acceptance for step in steps if step.acceptance]
        claims = [step.claim for step in steps if step.claim]
        keys = [step.ordering_key for step in steps if step.ordering_key is not None]
        accepted: set[UUID] = set()
        turns: dict[str, _Turn] = {}
        rows: dict[UUID, dict[str, Any]] = {}
        with self._database.connection() as connection:
            if acceptances:
                accepted = transitions.accept_all(connection, self._outbox, acceptances)
            if keys:
                turns = next_in_turn(connection, self._outbox, keys)
            if claims:
                rows = self._claim(connection, claims)
        # What is claimed already needs nobody else.
        turns = {key: turn for key, turn in turns.items() if turn[1] not in rows}
        written = []
        for acceptance, claim, key in steps:
            # Two senders may have or want the same message: it counts for one of them.
            written.append(
                _Written(
                    acceptance is not None and acceptance.id in accepted,
                    rows.pop(claim.id, None) if claim else None,
                    turns.pop(key, None) if key is not None else None,
                )
            )
            accepted -= {acceptance.id} if acceptance else set()
        return written

    def _claim_alone(self, claim: _Claim) -> dict[str, Any] | str:
        def take(connection: Connection[Any]) -> dict[str, Any] | str:
            row = self._claim(connection, [claim], waits=True).get(claim.id)
            return row or transitions.withdraw(connection, self._outbox, claim.id, provider=self._only_provider)

        return self._database.persist(take, patience_seconds=_CLAIM_PATIENCE_SECONDS)[0]

    def _claim(
        self, connection: Connection[Any], claims: Sequence[_Claim], *, waits: bool = False
    ) -> dict[UUID, dict[str, Any]]:
        claimed_at = time.monotonic()
        rows = transitions.claim_all(
            connection,
            self._outbox,
            [claim.id for claim in claims],
            provider=self._only_provider,
            # Asked for at the same moment: where they differ, the careful answer counts.
            at_most_once=sorted({kind for claim in claims for kind in claim.at_most_once}),
            staging=self._staging,
            waits=waits,
            isolated=all(claim.isolated for claim in claims),
        )
        return {id_: row | {"claimed_at": claimed_at} for id_, row in rows.items()}

    def _expire(self, id_: UUID) -> None:
        with self._database.connection() as connection:
            for signal in expire_and_settle(connection, self._outbox, self._remove_secrets, id_=id_):
                self._signals.emit(signal)
