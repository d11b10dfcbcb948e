"""Which of a mail's recipients the server has served, and whom to name in the next transaction."""

from __future__ import annotations

import random
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.smtp.classify import Stage, fault_of
from outbox_mail.mail.providers.smtp.errors import reach_of, refusal
from outbox_mail.mail.providers.smtp.options import SmtpOptions
from outbox_mail.mail.providers.smtp.replies import Reply, class_of, queue_id, wait_hint_seconds
from outbox_mail.mail.providers.smtp.transport import Trouble, WireError

_ACCEPTED: Final = RecipientOutcome(State.ACCEPTED)
_IN_VAIN: Final = 4
"""When this many connections in a row break at their first recipient, the server is at fault, not the recipients."""
# Besides the number of recipients (RFC 5321 §4.5.3.1.10), servers limit the domains in one mail.
_TOO_MANY: Final = re.compile(
    r"\b[45]\.5\.3\b|too many (?:recipients|rcpts|domains)(?! (?:from|per))|multiple (?:\w+ )?(?:domains|recipients)"
    r"|recipients?(?: count| number)? limit|\b(?:one|\d+) (?:recipients?|domains?) (?:per|at a time|in one)"
    r"|recipients (?:per|in one) (?:message|mail|transaction|session)\b",
    re.IGNORECASE,
)
_LOG_IN: Final = 530
_PERHAPS_THE_MAILS: Final = frozenset({ErrorClass.PERMANENT, ErrorClass.TRANSIENT})
"""An error of these classes may be about the mail, unless the server took the same mail for other recipients."""


@dataclass(slots=True)
class Transaction:
    """One mail on one connection, for some of its recipients, and how far the server got with it."""

    recipients: Sequence[str]
    reconnects: int = 0
    """The number of consecutive reconnects that preceded it."""
    fresh: bool = True
    """The connection carried no mail before. If it did, that may be why this one fails."""
    unfit: Mapping[str, RecipientOutcome] = field(default_factory=dict)
    """Recipients whose address this server can't take."""
    stage: Stage = Stage.MAIL
    """The command that the server answered last, or should have answered."""
    replies: dict[str, Reply] = field(default_factory=dict)
    """The server's reply for each recipient that it was asked about."""
    rejection: Reply | None = None
    """The reply that rejected the whole email, at ``stage``."""
    handing_over: bool = False
    """Whether the server may have seen some of the mail's body."""
    handed_over: bool = False
    """Whether the whole mail, with its final dot, was handed to the kernel. From then on the server may have it."""

    @property
    def took_any(self) -> bool:
        """Whether the server accepted any recipient."""
        return any(reply.positive for reply in self.replies.values())


class Recipients:
    """The recipients of one mail, over as many transactions as the server needs for them.

    The first transaction names all. If the connection breaks among the recipients, the answers so far are kept. The
    next transaction names only those that the server had accepted, so that they get their mail. The recipient at whom
    the connection broke is named last.
    """

    def __init__(self, addresses: Sequence[str], options: SmtpOptions) -> None:
        self.outcomes: dict[str, RecipientOutcome] = {}
        self._addresses, self._options = addresses, options
        self._waiting: Sequence[str] = addresses
        self._taken: Sequence[str] = ()
        """Of those waiting: whom the server had accepted when the connection broke."""
        self._doubtful: set[str] = set()
        """Recipients at whom a connection broke."""
        self._most = len(addresses)
        """How many one transaction may name."""
        self._broke_after = 0
        self._in_vain = 0
        self._served = False
        self._queue_ids: list[str] = []
        self._hints: list[float] = []
        self._unknown: ProviderError | None = None
        self._stopped: ProviderError | None = None

    def next_group(self) -> Sequence[str]:
        """Whom to name in the next transaction; empty when nobody else can be served."""
        if self._stopped:
            return ()
        group = self._taken or self._waiting
        if self._doubtful and not self._taken:
            group = [address for address in group if address not in self._doubtful] or group
        return group[: self._most]

    def ended(self, transaction: Transaction, final: Reply | None) -> None:
        """The transaction ended as it should. ``final``: the reply to the mail; None: the server accepted nobody."""
        taken = self._read(transaction)
        if final is not None:
            self._served, self._in_vain = True, 0
            self.outcomes.update(dict.fromkeys(taken, _ACCEPTED))
            if name := queue_id(final):
                self._queue_ids.append(name)
        self._forget_settled()

    def refused(self, transaction: Transaction, error: ProviderError) -> None:
        """The server refused the mail for all of the transaction's recipients."""
        taken, stage = self._read(transaction), transaction.stage
        if len(taken) > 1 and transaction.rejection and _TOO_MANY.search(transaction.rejection.wording):
            self._most = len(taken) // 2
        elif self._served and stage is Stage.DATA and error.error_class in _PERHAPS_THE_MAILS:
            # The server took the same bytes for others, so the refusal is about these recipients.
            state = State.REFUSED if error.error_class is ErrorClass.PERMANENT else State.DEFERRED
            outcome = RecipientOutcome(state, error.code.removeprefix("smtp_"), str(error))
            self.outcomes.update(dict.fromkeys(taken, outcome))
        else:
            self.stop(error)
        self._forget_settled()

    def broke(self, transaction: Transaction, broken: WireError, error: ProviderError) -> None:
        """The connection failed, or the server ended it by 421. ``error`` is raised if no further try helps."""
        taken = self._read(transaction)
        if transaction.handed_over:
            # Nobody knows whether these have the mail. The others can still get it.
            self._unknown = error
            self._waiting, self._taken = [address for address in self._waiting if address not in taken], ()
        elif broken.trouble is not Trouble.LOST or (transaction.fresh and _is_for_all(error)):
            self.stop(error)
        else:
            self._taken = taken
            self._go_on(transaction, broken, error)
        self._forget_settled()

    def stop(self, error: ProviderError) -> None:
        """Nobody else can be served for now."""
        self._stopped = self._stopped or error

    def result(self) -> SendResult:
        """Each recipient's outcome. Raises the ``ProviderError`` that stopped the send if there is none to keep."""
        # An unknown outcome comes first: some may have their mail already.
        error = self._unknown or (self._stopped if self._waiting else None)
        outcomes = self.outcomes
        if len(outcomes) > 1:
            outcomes = {address: outcomes[address] for address in self._addresses if address in outcomes}
        if error is not None:
            if not outcomes or (error.error_class is ErrorClass.PERMANENT and not self._served):
                raise error
            if self._served and error.error_class in _PERHAPS_THE_MAILS:
                # The server took the same mail for others.
                error.error_class = ErrorClass.UNAVAILABLE
        return SendResult(
            outcomes,
            ", ".join(self._queue_ids) or None,
            retry_after_seconds=max(self._hints, default=None),
            pause_seconds=error.pause_seconds if error else None,
            cut_short=error,
        )

    def _read(self, transaction: Transaction) -> list[str]:
        """Keep each refusal; returns whom the server accepted."""
        self.outcomes.update(transaction.unfit)
        replies = transaction.replies
        taken = [address for address, reply in replies.items() if reply.positive]
        if len(taken) == len(replies):
            return taken
        for address, reply in replies.items():
            if reply.positive:
                continue
            if taken and _TOO_MANY.search(reply.wording):
                self._most = len(taken)
                continue
            error_class = class_of(reply, Stage.RCPT)
            if error_class is ErrorClass.UNAVAILABLE or (
                # If the server accepts others, the account is fine. But some servers want a login for some recipients.
                error_class is ErrorClass.OPERATOR and (not taken or reply.code == _LOG_IN)
            ):
                self.stop(refusal(self._options, reply, Stage.RCPT))
                continue
            refused = reply.code >= 500 and error_class is not ErrorClass.TRANSIENT
            if not refused and (hint := wait_hint_seconds(reply)):
                self._hints.append(hint)
            self.outcomes[address] = RecipientOutcome(
                State.REFUSED if refused else State.DEFERRED,
                str(reply.code),
                self._options.scrub(reply.text),
                reach_of(fault_of(reply.code, reply.wording, Stage.RCPT), Stage.RCPT) or Reach.ONE,
            )
        return taken

    def _go_on(self, transaction: Transaction, broken: WireError, error: ProviderError) -> None:
        """Find out at which recipient, or after how many, the connection breaks."""
        taken = len(self._taken)
        if transaction.stage is Stage.RCPT:
            turn = next(address for address in transaction.recipients if address not in transaction.replies)
            if taken:
                if taken == self._broke_after:
                    # It broke twice after the same number: the server takes no more in one transaction.
                    self._most = taken
                self._broke_after = taken
                self._doubtful.add(turn)
            elif transaction.fresh:
                self._broke_in_vain(turn, broken, error)
        elif transaction.stage is Stage.DATA and self._broke_after and taken > 1:
            self._most = taken // 2
        elif transaction.fresh:
            self.stop(error)

    def _broke_in_vain(self, turn: str, broken: WireError, error: ProviderError) -> None:
        """The connection broke at its first recipient, ``turn``."""
        self._in_vain += 1
        if turn not in self._doubtful:
            self._doubtful.add(turn)
            # Another one that breaks it may stand next in the list.
            self._waiting = random.sample(self._waiting, len(self._waiting))
        elif broken.reply:
            text = self._options.scrub(broken.reply.text)
            reach = Reach.ONE if self._served else Reach.PERHAPS_ALL
            self.outcomes[turn] = RecipientOutcome(State.DEFERRED, str(broken.reply.code), text, reach)
        elif self._served:
            self.outcomes[turn] = RecipientOutcome(State.DEFERRED, broken.trouble.value, str(broken))
        else:
            self.stop(error)
        if self._in_vain == _IN_VAIN:
            self.stop(error)

    def _forget_settled(self) -> None:
        settled = self.outcomes
        self._waiting = [address for address in self._waiting if address not in settled]
        self._taken = [address for address in self._taken if address not in settled]


def _is_for_all(error: ProviderError) -> bool:
    """Whether the server said that it takes no mail of this account."""
    return error.error_class is ErrorClass.OPERATOR or bool(error.pause_seconds)
