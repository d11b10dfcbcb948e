"""One connection and the mails that travel on it."""

from __future__ import annotations

import ssl
import time
from collections.abc import Sequence
from typing import Final

from outbox_mail.errors import ProviderError
from outbox_mail.mail.providers.base import Composed, Deadline
from outbox_mail.mail.providers.response_redaction import EchoFilter
from outbox_mail.mail.providers.smtp.classify import Stage
from outbox_mail.mail.providers.smtp.envelope import body_of, mail_command, rcpt_command, unsendable
from outbox_mail.mail.providers.smtp.errors import refusal
from outbox_mail.mail.providers.smtp.handshake import open_connection, within
from outbox_mail.mail.providers.smtp.options import SmtpOptions
from outbox_mail.mail.providers.smtp.recipients import Transaction
from outbox_mail.mail.providers.smtp.replies import Reply
from outbox_mail.mail.providers.smtp.transport import Trouble, WireError

_RCPTS_AT_ONCE: Final = 20
"""Commands and replies in flight must fit into both sides' buffers, or both wait for ever (RFC 2920 §3.1). This is far
below that limit, so that few recipients are refused before this side notices."""
_REFUSALS: Final = 5
"""After 10 refusals without a mail Postfix answers once a second, and after 20 it closes the connection."""
_NOOP_SECONDS: Final = 5.0
_QUIT_SECONDS: Final = 1.0
_EARLY_REPLY_SECONDS: Final = 0.2


class Session:
    """A connection that has shaken hands. One thread uses it at a time."""

    __slots__ = (
        "_dirty",
        "_opened_at",
        "_options",
        "_ready",
        "_refusals",
        "_used_at",
        "mails",
        "usable",
    )

    def __init__(self, options: SmtpOptions, context: ssl.SSLContext | None, deadline: Deadline) -> None:
        """Open it; raises as ``open_connection`` does."""
        self._options = options
        self._ready = open_connection(options, context, within(deadline, options.connect_seconds))
        self._opened_at = self._used_at = time.monotonic()
        self._dirty = False
        self._refusals = 0
        self.mails = 0
        """How many mails it has carried, or tried to."""
        self.usable = True
        """False once the server said 421, broke the protocol, or seems to have reached a per-session limit."""

    def transact(self, mail: Composed, transaction: Transaction, deadline: Deadline) -> Reply | None:
        """Send ``mail`` to the recipients whom the server accepts, and note in ``transaction`` how far it came.

        Returns the server's reply to the mail; None: it accepted nobody. Some recipients may not be asked for: a server
        that has refused many answers slowly, and then hangs up. Raises ``ProviderError`` when the server refused the
        mail, ``WireError`` when the connection failed or the server ended it.
        """
        transaction.fresh = not self.mails
        self._ready.wire.deadline = deadline
        self._ready.wire.echoes = EchoFilter(mail)
        try:
            return self._transact(mail, transaction)
        finally:
            # An idle connection must not keep the email in memory.
            self._ready.wire.echoes = EchoFilter()

    def _transact(self, mail: Composed, transaction: Transaction) -> Reply | None:
        extensions = self._ready.extensions
        opening = mail_command(mail, extensions)
        body = body_of(mail.data)
        if unfit := unsendable(transaction.recipients, extensions):
            transaction.unfit = unfit
            transaction.recipients = [address for address in transaction.recipients if address not in unfit]
            if not transaction.recipients:
                return None
        self.mails += 1
        if self._options.pipelining and "PIPELINING" in extensions:
            self._envelope_at_once(opening, transaction)
        else:
            self._envelope_step_by_step(opening, transaction)
        final = self._deliver(body, transaction) if transaction.took_any else None
        self._used_at = time.monotonic()
        return final

    def is_fit(self, deadline: Deadline) -> bool:
        """Whether the connection may carry one more mail. One that idled for long is asked by NOOP."""
        now = time.monotonic()
        idle = now - self._used_at
        if self.is_worn(now) or not self._ready.wire.is_quiet():
            return False
        if idle < self._options.noop_seconds:
            return True
        wire = self._ready.wire
        wire.deadline = within(deadline, min(_NOOP_SECONDS, deadline.remaining_seconds() / 2))
        try:
            wire.write(b"NOOP\r\n")
            return wire.read_reply().code == 250
        except WireError:
            return False

    def is_worn(self, now: float) -> bool:
        """Whether it is too old, was idle for too long, or has carried enough."""
        options = self._options
        return (
            self.mails >= options.max_mails
            or now - self._opened_at > options.max_age_seconds
            or now - self._used_at > options.keep_seconds
        )

    @property
    def is_unwelcome(self) -> bool:
        """Whether the server has refused so many recipients since it last took a mail that it may soon be slow."""
        return self._refusals >= _REFUSALS

    def quit(self, *, wait: bool) -> None:
        """Say QUIT and close. No error matters here: every mail has been settled."""
        wire = self._ready.wire
        wire.deadline = Deadline.after(_QUIT_SECONDS)
        try:
            wire.write(b"QUIT\r\n")
            if wait:
                wire.read_reply()
        except WireError:
            pass
        finally:
            wire.close()

    def abandon(self) -> None:
        """Close without a word."""
        self._ready.wire.close()

    def _envelope_at_once(self, opening: bytes, transaction: Transaction) -> None:
        """MAIL, RCPT and DATA in one write. On return the server waits for the body if it accepted any recipient."""
        recipients = transaction.recipients
        group = [b"RSET\r\n", opening] if self._dirty else [opening]
        for start in range(0, len(recipients), _RCPTS_AT_ONCE):
            chunk = recipients[start : start + _RCPTS_AT_ONCE]
            group += map(rcpt_command, chunk)
            last = start + _RCPTS_AT_ONCE >= len(recipients)
            if last:
                group.append(b"DATA\r\n")
            self._ask(b"".join(group))
            group = []
            if not start:
                self._read_reset()
                reply = self._read()
                if not reply.positive:
                    self._skip(transaction, len(chunk), last=last)
                    raise self._record_rejection(transaction, reply)
            for address in chunk:
                self._hear(address, transaction)
            if last:
                self._settle_data(transaction)
            elif self.is_unwelcome:
                self._begin_data(transaction)
                return

    def _skip(self, transaction: Transaction, recipients: int, *, last: bool) -> None:
        """Read what the server says to the commands behind a refused MAIL."""
        try:
            for _ in range(recipients):
                self._read()
            if last:
                self._settle_data(transaction)
        except (WireError, ProviderError):
            self.usable = False
        transaction.stage = Stage.MAIL

    def _settle_data(self, transaction: Transaction) -> None:
        """The answer to DATA, which was sent before anybody knew whether the server would take a recipient."""
        if transaction.took_any:
            self._require_go_ahead(transaction)
            return
        transaction.stage = Stage.DATA
        if self._read(Stage.DATA).code == 354:
            # The server waits for a mail to nobody: the dot alone ends that (RFC 2920 §3.1).
            self._ready.wire.write(b".\r\n")
            self._read(Stage.DATA)

    def _envelope_step_by_step(self, opening: bytes, transaction: Transaction) -> None:
        if self._dirty:
            self._ask(b"RSET\r\n")
            self._read_reset()
        self._ask(opening)
        self._dirty = True
        reply = self._read()
        if not reply.positive:
            raise self._record_rejection(transaction, reply)
        for address in transaction.recipients:
            self._ask(rcpt_command(address))
            self._hear(address, transaction)
            if self.is_unwelcome:
                break
        self._begin_data(transaction)

    def _begin_data(self, transaction: Transaction) -> None:
        if transaction.took_any:
            self._ask(b"DATA\r\n")
            self._require_go_ahead(transaction)

    def _require_go_ahead(self, transaction: Transaction) -> None:
        transaction.stage = Stage.DATA
        reply = self._read(Stage.DATA)
        if reply.code != 354:
            raise self._record_rejection(transaction, reply)

    def _deliver(self, body: Sequence[bytes], transaction: Transaction) -> Reply:
        wire = self._ready.wire
        transaction.handing_over = True
        try:
            for piece in body:
                wire.write(piece)
        except WireError as error:
            if error.trouble is Trouble.LOST and (early := self._early_reply()):
                raise self._record_rejection(transaction, early) from None
            raise
        transaction.handed_over = True
        reply = wire.read_reply()
        if not reply.positive and not reply.negative:
            raise WireError(Trouble.GARBAGE, f"the server answered {reply.code} to the mail's end")
        # A server that refuses a mail may wait for another try with the same recipients.
        self._dirty = not reply.positive
        if reply.code == 421:
            self.usable = False
        if not reply.positive:
            raise self._record_rejection(transaction, reply)
        self._refusals = 0
        return reply

    def _record_rejection(self, transaction: Transaction, reply: Reply) -> ProviderError:
        """Record that ``reply`` rejected the whole email, and return the error to raise."""
        transaction.rejection = reply
        return refusal(self._options, reply, transaction.stage)

    def _early_reply(self) -> Reply | None:
        """What a server said before it cut a mail short (most often: too large); the connection is over then."""
        self.usable = False
        wire = self._ready.wire
        wire.deadline = within(wire.deadline, _EARLY_REPLY_SECONDS)
        try:
            reply = wire.read_reply()
        except WireError:
            return None
        return reply if reply.negative else None

    def _ask(self, commands: bytes) -> None:
        try:
            self._ready.wire.write(commands)
        except WireError as error:
            if error.trouble is not Trouble.LOST:
                raise
            # What the server said before it left can still be read.

    def _read_reset(self) -> None:
        if self._dirty and not self._ready.wire.read_reply().positive:
            raise WireError(Trouble.LOST, "the server did not accept RSET on a kept connection")
        self._dirty = True

    def _read(self, stage: Stage = Stage.MAIL) -> Reply:
        """A reply to a command of this mail. 421 ends the connection, so nothing behind it is waited for."""
        reply = self._ready.wire.read_reply()
        if reply.code == 421:
            raise WireError(Trouble.LOST, "the server ended the connection with 421", reply)
        if not (reply.positive or reply.negative or (reply.code == 354 and stage is Stage.DATA)):
            self.usable = False
            raise refusal(self._options, reply, stage)
        return reply

    def _hear(self, address: str, transaction: Transaction) -> None:
        transaction.stage = Stage.RCPT
        reply = transaction.replies[address] = self._read(Stage.RCPT)
        if reply.negative:
            self._refusals += 1
