"""Converts SMTP failures into ``Rejection`` records, used to decide whether to reconnect or use fewer connections."""

from __future__ import annotations

import re
import time
from collections import deque
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.smtp.classify import RejectionCause, SmtpStage, find_rejection_cause
from outbox_mail.mail.providers.smtp.errors import TooManyConnectionsError
from outbox_mail.mail.providers.smtp.replies import SmtpReply, parse_enhanced_code, parse_wait_seconds
from outbox_mail.outbox.policy.connections import ConnectionState, Rejection

_REMEMBER_SECONDS: Final = 10.0
_REMEMBER_REPLIES: Final = 64
_UNRELATED_TO_SESSION: Final = frozenset({RejectionCause.RECIPIENT, RejectionCause.MESSAGE, RejectionCause.RELAY})
_REPLY_EXCEPT_FAILED_LOGIN: Final = re.compile(r"smtp_(?!53)\d{3}")


def classify_handshake_failure(error: ProviderError, *, others_connected: bool) -> Rejection:
    """Convert the error from a failed SMTP connection attempt to a ``Rejection`` record."""
    may_be_limit = error.error_class is ErrorClass.UNAVAILABLE or _REPLY_EXCEPT_FAILED_LOGIN.fullmatch(error.code)
    return Rejection(
        ConnectionState.HANDSHAKE,
        names_connection_limit=isinstance(error, TooManyConnectionsError),
        has_other_cause=not may_be_limit,
        others_connected=others_connected,
    )


class RejectionHistory:
    """A thread-safe record of the SMTP rejections recently received on new connections.

    If a reused connection gets a rejection that a new connection also got, reconnecting will not help.
    """

    def __init__(self) -> None:
        # No lock is needed, because appending and copying are atomic.
        self._recent: deque[tuple[float, str]] = deque(maxlen=_REMEMBER_REPLIES)

    def record_rejection(self, reply: SmtpReply, stage: SmtpStage, *, fresh: bool, reconnects: int) -> Rejection:
        """Return a ``Rejection`` for an SMTP error reply, and remember the reply if the connection is new."""
        now = time.monotonic()
        cause = find_rejection_cause(reply.code, reply.sanitized_text, stage)
        # Words with digits are queue ids, counters and timestamps, which differ between otherwise equal replies.
        words = [word for word in reply.sanitized_text.split() if not any(map(str.isdigit, word))]
        key = " ".join([stage, str(reply.code), parse_enhanced_code(reply), *words])
        seen = any(key == other and now < expires_at for expires_at, other in self._recent.copy())
        if fresh and not seen:
            self._recent.append((now + _REMEMBER_SECONDS, key))
        names_limit = cause is RejectionCause.CONNECTIONS
        return Rejection(
            ConnectionState.FRESH if fresh else ConnectionState.REUSED,
            names_connection_limit=names_limit,
            has_other_cause=cause in _UNRELATED_TO_SESSION or (not names_limit and bool(parse_wait_seconds(reply))),
            seen_on_fresh_connection=seen,
            reconnects=reconnects,
        )
