"""Functions as destinations: each event takes effect once, in the consumer's own database."""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, Self

from outbox_mail.config.secret_files import secret_of
from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import (
    ConfigurationError,
    ErrorClass,
    EventRefusedError,
    EventVersionError,
    ProviderError,
    Reach,
    TransactionAbortedError,
)
from outbox_mail.events.consumers import Consumer
from outbox_mail.events.destinations.base import Capabilities, Destination
from outbox_mail.events.destinations.consumer_database import ConsumerCall, ConsumerDatabase
from outbox_mail.events.destinations.module_loader import load_module
from outbox_mail.events.event import Outgoing
from outbox_mail.events.inbox_store import build_removal
from outbox_mail.events.upcast import in_newest_version
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.settings import plain_database_url

_log = logging.getLogger(__name__)

_OVERRUN_SECONDS: Final = 0.5
"""A function that ends this long after the deadline was not interrupted by it."""
_REMEMBERED_SECONDS: Final = 90 * 86_400.0
_BATCH_SECONDS: Final = 30.0
_PAUSE_SECONDS: Final = 0.05
_CANCELED: Final = "57014"
_BROKE_OFF: Final = "08000"
_AWAY: Final = ("08", "25006", "53", "57P", "58")
"""How the SQLSTATE of a server begins that is not there, or takes no writes for now."""


class PythonDestination:
    """Calls a function that ``consumer`` has marked, in the transaction that records the event in its inbox."""

    capabilities = Capabilities(idempotency_seconds=_REMEMBERED_SECONDS)

    def __init__(self, consumer: Consumer, url: str = "") -> None:
        """``url`` is that of the consumer's database, unless the consumer opens its transactions itself."""
        self._consumer = consumer
        self._database = ConsumerDatabase(consumer, url)

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:  # noqa: ARG003
        """``python`` names the function as ``module:function``. Its module is loaded, and nothing is connected."""
        keys = TomlKeys(table, environment)
        consumer = _loaded(keys.text("python"))
        keys.refuse_the_rest()
        if not isinstance(consumer.database, str):
            return cls(consumer)
        if not (url := secret_of(environment, consumer.database)):
            raise ConfigurationError(
                f"python: the variable {consumer.database} is not set. Put the URL of the consumer's database into it"
            )
        try:
            return cls(consumer, plain_database_url(url))
        except ValueError as error:
            raise ConfigurationError(f"python: {consumer.database}: it {error}") from None

    @property
    def name(self) -> str:
        """The consumer's, under which its inbox knows what it has seen."""
        return self._consumer.name

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:
        """Call the function, unless its inbox has the event already. Return only if the transaction committed."""
        deadline.require("before the consumer was called")
        call = ConsumerCall(self._consumer, self._database, deadline)
        try:
            # Upcast first: an event that can't be read must not be recorded as seen.
            call.run(in_newest_version(event.received(), self._consumer.versions))
        except BaseException as error:  # A consumer's sys.exit() or CancelledError must not end the delivery thread.
            failure = self._classify(event, error, deadline, connecting=call.connecting)
            overran = call.function_called and time.monotonic() > deadline.at + _OVERRUN_SECONDS
            if overran and failure.error_class is ErrorClass.TRANSIENT:
                # With a wider reach, so late a failure would be blamed on a stalled worker and count no attempt.
                failure = ProviderError(failure.code, str(failure), error_class=failure.error_class, reach=Reach.ONE)
            if failure is error:
                raise
            raise failure from error
        result = SendResult.all_accepted(event.recipients)
        if call.function_called:
            return result
        return replace(result, remark="it had no effect: the inbox has it", remark_code="seen_before")

    def retain(self, *, sender_keeps_days: float, batch_size: int, wait: Callable[[float], bool]) -> int:
        """Remove old events from the inbox, as ``remove_old`` does, until none is left; returns how many went.

        ``wait`` pauses between two batches; its True ends it. The driver's errors pass through.
        """
        total, removal = 0, build_removal(sender_keeps_days=sender_keeps_days, limit=batch_size)
        while True:
            removed = int(self._database.fetch_value(removal, Deadline.after(_BATCH_SECONDS)))
            total += removed
            if removed < batch_size or wait(_PAUSE_SECONDS):
                return total

    def close(self) -> None:
        """Let go of kept connections."""
        self._database.close()

    def _classify(
        self, event: Outgoing, error: BaseException, deadline: Deadline, *, connecting: bool
    ) -> ProviderError:
        if isinstance(error, ProviderError):
            return error
        if isinstance(error, TransactionAbortedError):
            return ProviderError("consumer_not_committed", f"{self.name}: {error}", error_class=ErrorClass.TRANSIENT)
        if isinstance(error, EventRefusedError):
            return ProviderError("event_refused", str(error), error_class=ErrorClass.PERMANENT)
        if isinstance(error, EventVersionError):
            return ProviderError("event_version", str(error), error_class=ErrorClass.OPERATOR)
        return self._classify_unexpected(event, error, deadline, connecting=connecting)

    def _classify_unexpected(
        self, event: Outgoing, error: BaseException, deadline: Deadline, *, connecting: bool
    ) -> ProviderError:
        name, state = self.name, _sqlstate(error)
        if state == _CANCELED or ((state or isinstance(error, TimeoutError)) and not deadline.remaining_seconds()):
            return ProviderError("timeout", f"{name}: its transaction took too long", error_class=ErrorClass.TRANSIENT)
        # asyncpg reports a failed connection attempt as a plain OSError.
        if (state and state.startswith(_AWAY)) or (isinstance(error, OSError) and connecting):
            return ProviderError(
                "database_unavailable",
                f"{name}: its database is away ({type(error).__name__}). See that server's log",
                error_class=ErrorClass.UNAVAILABLE,
            )
        # The text of an exception may hold what the event says; the lines of a traceback don't.
        lines = traceback.format_tb(error.__traceback__)
        _log.error(
            "consumer_failed",
            extra={
                "consumer": name,
                "event_id": str(event.id),
                "exception": type(error).__name__,
                "traceback": "".join(lines),
            },
        )
        return ProviderError(
            "consumer_error",
            f"{name}: it raised {type(error).__name__}; see the worker's log",
            error_class=ErrorClass.TRANSIENT,
        )


def retain_inboxes(
    destinations: Iterable[Destination], *, sender_keeps_days: float, batch_size: int, wait: Callable[[float], bool]
) -> None:
    """Remove old events from the inbox of every consumer among the destinations. One that can't be reached waits."""
    for consumer in destinations:
        if isinstance(consumer, PythonDestination):
            try:
                consumer.retain(sender_keeps_days=sender_keeps_days, batch_size=batch_size, wait=wait)
            except Exception as error:  # noqa: BLE001 - whichever driver it uses
                _log.warning(
                    "inbox_retention_put_off", extra={"consumer": consumer.name, "exception": type(error).__name__}
                )
            finally:
                consumer.close()


def _loaded(reference: str) -> Consumer:
    module, _, name = reference.partition(":")
    if not module or not name:
        raise ConfigurationError('python: write "module:function", such as "finance.events:cancelled"')
    with within("python: "):
        found = getattr(load_module(module), name, None)
    if not isinstance(found, Consumer):
        problem = "there is no such function" if found is None else "it is not marked. Write @consumer(…) above it"
        raise ConfigurationError(f"python: {reference}: {problem}")
    return found


def _sqlstate(error: BaseException) -> str | None:
    """What PostgreSQL said, through any driver and wrapping; None: the error is none of a driver's."""
    for cause in (error, getattr(error, "orig", None), error.__cause__):
        for name in ("sqlstate", "pgcode"):
            if hasattr(cause, name):
                broke_off = any(kind.__name__ == "OperationalError" for kind in type(cause).__mro__)
                return getattr(cause, name) or (_BROKE_OFF if broke_off else None)
    return None
