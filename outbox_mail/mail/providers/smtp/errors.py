"""The error that a refusal by an SMTP server becomes."""

from __future__ import annotations

from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.mail.providers.smtp.classify import Fault, Stage, fault_of
from outbox_mail.mail.providers.smtp.options import SmtpOptions
from outbox_mail.mail.providers.smtp.replies import Reply, class_of, wait_hint_seconds
from outbox_mail.mail.providers.smtp.transport import Trouble

_PAUSE_SECONDS: Final = {Fault.QUOTA: QUOTA_PAUSE_SECONDS, Fault.PACE: 1.0}
"""How long all mail waits where the server does not say it."""


class TooManyConnectionsError(ProviderError):
    """The server refused a connection, or a mail on it, because it has too many of this account or address."""


def refusal(options: SmtpOptions, reply: Reply, stage: Stage) -> ProviderError:
    """The error for a reply that refuses what was asked; an unexpected reply is a breach of the protocol."""
    told = f"{options.host} answered {reply.code} to {stage}: {options.scrub(reply.text)}"
    if not reply.negative:
        return ProviderError(Trouble.GARBAGE.value, told, error_class=ErrorClass.UNAVAILABLE)
    fault, error_class = fault_of(reply.code, reply.wording, stage), class_of(reply, stage)
    hint = wait_hint_seconds(reply) if error_class in {ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE} else None
    kind = TooManyConnectionsError if fault is Fault.CONNECTIONS else ProviderError
    return kind(
        f"smtp_{reply.code}",
        told,
        error_class=error_class,
        retry_after_seconds=hint,
        pause_seconds=(hint or _PAUSE_SECONDS[fault]) if fault in _PAUSE_SECONDS else None,
        reach=reach_of(fault, stage),
    )


def reach_of(fault: Fault | None, stage: Stage) -> Reach | None:
    """How many mails would meet the same refusal; None: as many as its class says."""
    if stage in {Stage.CONNECT, Stage.AUTH} or fault is Fault.RELAY:
        return Reach.ALL
    if fault in {Fault.RECIPIENT, Fault.MESSAGE}:
        return Reach.ONE
    return Reach.PERHAPS_ALL if fault is None else None
