"""SMTP as a provider: one mail, in as many transactions as it takes, and what a failure means for it."""

from __future__ import annotations

import os
import time
from typing import Final
from urllib.parse import urlsplit

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Capabilities, Composed, Deadline, SendResult
from outbox_mail.mail.providers.smtp.classify import Stage
from outbox_mail.mail.providers.smtp.connection_failures import RejectionHistory
from outbox_mail.mail.providers.smtp.connections import Connections
from outbox_mail.mail.providers.smtp.errors import refusal
from outbox_mail.mail.providers.smtp.options import SmtpOptions, Tls, options_from_url
from outbox_mail.mail.providers.smtp.recipients import Recipients, Transaction
from outbox_mail.mail.providers.smtp.replies import Reply
from outbox_mail.mail.providers.smtp.session import Session
from outbox_mail.mail.providers.smtp.transport import Trouble, WireError
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent, report_unsent
from outbox_mail.outbox.policy.connections import ConnectionAction, decide_connection_action

_FOR_THE_LAST: Final = 0.25
"""In this last share of its time a send begins no transaction: the deadline could leave its outcome unknown."""


class SmtpProvider:
    """Hands mails to one SMTP server, on connections that all threads of a process share."""

    name = "smtp"
    capabilities = Capabilities(recipient_outcomes=True)
    """Size, 8-bit data and SMTPUTF8 are asked of the server, mail by mail."""

    def __init__(self, options: SmtpOptions) -> None:
        """Opens nothing yet. Raises ``ConfigurationError`` when ``ca_file`` can't be read."""
        self._options = options
        self._context = None if options.tls is Tls.NONE else options.ssl_context()
        self._pid = os.getpid()
        self._kept = Connections(self._connect)
        self._rejections = RejectionHistory()

    @classmethod
    def from_url(cls, url: str) -> SmtpProvider:
        """From ``smtp://`` or ``smtps://``; raises ``ConfigurationError``."""
        return cls(options_from_url(urlsplit(url)))

    def send(self, mail: Composed, deadline: Deadline) -> SendResult:
        """Hand ``mail`` over before ``deadline``, whatever the server does.

        One transaction is enough unless the server limits the recipients of a mail, or the connection breaks among
        them. Then further transactions serve the others at once, and nobody twice. If one of them fails, the result is
        ``cut_short`` and has what was settled before.

        If the connection is lost before the mail's body, the server is at fault. Within the body the failure is
        transient, after it the outcome is unknown (RFC 1047). If the server refuses one recipient, the result says so.
        If it refuses the whole mail, a ``ProviderError`` is raised, coded by the reply (``smtp_550``). Its text has the
        server's words, bounded and cleaned.
        """
        recipients = Recipients(mail.recipients, self._options)
        leave_off_at = deadline.at - deadline.remaining_seconds() * _FOR_THE_LAST
        connections = self._connections()
        session, broke, reconnects = None, False, 0
        while group := recipients.next_group():
            if (recipients.outcomes or reconnects) and time.monotonic() > leave_off_at:
                recipients.stop(self._error(WireError(Trouble.TIMEOUT, "the send deadline neared")))
                break
            try:
                with guard_unsent(connecting=True):
                    if session is None:
                        session = connections.take(deadline, until=leave_off_at, fresh=broke)
                    elif not session.usable:
                        exhausted, session = session, None
                        session = connections.reconnect(exhausted, deadline, until=leave_off_at)
            except ProviderError as error:
                recipients.stop(error)
                break
            transaction = Transaction(group, reconnects=reconnects)
            if not self._transact(session, mail, recipients, transaction, deadline):
                session, broke = None, True
            elif session.usable:
                reconnects = 0
            else:
                reconnects += 1
        if session is not None:
            connections.put_back(session)
        return recipients.result()

    def _transact(
        self, session: Session, mail: Composed, recipients: Recipients, transaction: Transaction, deadline: Deadline
    ) -> bool:
        """Run one transaction and report it to ``recipients``.

        Return whether the caller still holds the connection. If it does and it is not ``usable``, it must reconnect.
        """
        connections = self._connections()
        try:
            final = session.transact(mail, transaction, deadline)
            self._discard_session_rejections(session, transaction)
            recipients.ended(transaction, final)
            stays = not (session.usable and session.is_unwelcome)
        except (WireError, ProviderError) as failure:
            return self._handle_failure(session, recipients, transaction, failure)
        except BaseException as error:
            connections.abandon(session)
            if transaction.handed_over or not isinstance(error, Exception):
                raise
            recipients.stop(report_unsent(error))
            return False
        if not stays:
            connections.put_back(session)
        return stays

    def _handle_failure(
        self, session: Session, recipients: Recipients, transaction: Transaction, failure: WireError | ProviderError
    ) -> bool:
        """Handle a transaction that failed as a whole. Return whether the caller still holds the connection."""
        connections = self._connections()
        if isinstance(failure, WireError):
            error, reply = self._error(failure, transaction), failure.reply
        else:
            error, reply = failure, transaction.rejection
        action = self._decide(reply, transaction.stage, transaction)
        if action is ConnectionAction.REDUCE_CONNECTIONS:
            connections.reduce(session, error)
            return False
        if isinstance(failure, WireError):
            connections.abandon(session)
            if not (transaction.fresh or transaction.replies):
                # The server closed it while it was idle. Most likely it closed the other idle ones, too.
                connections.abandon_idle()
            self._discard_session_rejections(session, transaction)
            recipients.broke(transaction, failure, error)
            return False
        if action is ConnectionAction.RECONNECT:
            session.usable = False
            return True
        recipients.refused(transaction, error)
        if not session.usable:
            connections.abandon(session)
        return session.usable

    def _discard_session_rejections(self, session: Session, transaction: Transaction) -> None:
        """Discard RCPT replies that may be a session limit, so that a new connection retries those recipients."""
        for address, reply in list(transaction.replies.items()):
            if self._decide(reply, Stage.RCPT, transaction) is ConnectionAction.RECONNECT:
                del transaction.replies[address]
                session.usable = False

    def _decide(self, reply: Reply | None, stage: Stage, transaction: Transaction) -> ConnectionAction:
        if reply is None or not reply.negative:
            return ConnectionAction.REPORT
        return decide_connection_action(
            self._rejections.observe(reply, stage, fresh=transaction.fresh, reconnects=transaction.reconnects)
        )

    def has_token(self, deadline: Deadline) -> bool:
        """Whether it logs in by an access token, and has one. Raises ``ProviderError`` when there is none to be had."""
        return self._options.tokens is not None and bool(self._options.tokens.current(deadline))

    def close(self) -> None:
        """Part from the server on all connections that are not in use. Waits about two seconds at most."""
        self._connections().close()

    def _connections(self) -> Connections:
        """This process's: a forked child opens its own."""
        pid = os.getpid()
        if pid != self._pid:
            inherited, self._kept, self._pid = self._kept, Connections(self._connect), pid
            inherited.forget()
        return self._kept

    def _connect(self, deadline: Deadline) -> Session:
        try:
            return Session(self._options, self._context, deadline)
        except WireError as error:
            raise self._error(error) from None

    def _error(self, error: WireError, transaction: Transaction | None = None) -> ProviderError:
        if transaction is None or not transaction.handing_over:
            if error.reply is not None and transaction is not None:
                return refusal(self._options, error.reply, transaction.stage)
            # A server may hang up because of a mail's body. Before it has seen any of that, the mail is not at fault.
            error_class = ErrorClass.UNAVAILABLE
        elif transaction.handed_over:
            return ProviderError(
                "outcome_unknown",
                f"{self._options.host} may have taken the mail: {error} after all of it was sent",
                error_class=ErrorClass.UNKNOWN,
            )
        else:
            error_class = ErrorClass.TRANSIENT
        return ProviderError(error.trouble.value, f"{self._options.host}: {error}", error_class=error_class)
