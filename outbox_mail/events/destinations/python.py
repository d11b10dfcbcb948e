"""A destination that delivers events by calling a Python function inside a transaction on the consumer's database."""

import logging
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, Self

from outbox_mail.config.connection_urls import normalize_database_url
from outbox_mail.config.module_loader import load_module
from outbox_mail.config.secret_files import read_secret
from outbox_mail.config.toml_table import TomlKeys, prefix_errors
from outbox_mail.errors import (
    ConfigurationError,
    ErrorClass,
    EventRefusedError,
    EventVersionError,
    FailureScope,
    ProviderError,
    TransactionAbortedError,
)
from outbox_mail.events.consumers import Consumer
from outbox_mail.events.destinations.base import Destination, DestinationCapabilities
from outbox_mail.events.destinations.consumer_database import ConsumerCall, ConsumerDatabase
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.events.inbox_store import build_inbox_cleanup_statement
from outbox_mail.events.upcast import upcast_event
from outbox_mail.outbox.db.application_database import (
    find_sqlstate,
    is_connection_lost,
    is_database_unavailable,
    release_application_connections,
)
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.outbox.write.options import prevent_failure_loops
from outbox_mail.text import describe_exception

_log = logging.getLogger(__name__)

_OVERRUN_SECONDS: Final = 0.5
"""How long a consumer function may run past the send deadline before the timeout counts as a failed attempt."""
_DEDUPLICATION_SECONDS: Final = 90 * 86_400.0
_BATCH_SECONDS: Final = 30.0
_PAUSE_SECONDS: Final = 0.05
_CANCELED: Final = "57014"


class PythonDestination:
    """Delivers events by calling a ``@consumer`` function.

    The same transaction records the event in the inbox table, so that duplicates are skipped.
    """

    capabilities = DestinationCapabilities(idempotency_seconds=_DEDUPLICATION_SECONDS)

    def __init__(self, consumer: Consumer, url: str = "") -> None:
        """Configure the destination. The database URL is ignored if the consumer has its own transaction factory."""
        self._consumer = consumer
        self._database = ConsumerDatabase(consumer, url)

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:  # noqa: ARG003
        """Create the destination by importing the ``module:function`` given in the ``python`` key.

        No database connection is opened.
        """
        keys = TomlKeys(table, environment)
        consumer = _load_consumer(keys.text("python"))
        keys.reject_unknown()
        if not isinstance(consumer.database, str):
            return cls(consumer)
        if not (url := read_secret(environment, consumer.database)):
            raise ConfigurationError(
                f"python: the environment variable {consumer.database} is not set. "
                "Set it to the URL of the consumer's database"
            )
        try:
            return cls(consumer, normalize_database_url(url))
        except ValueError as error:
            raise ConfigurationError(f"python: {consumer.database}: {error}") from None

    @property
    def name(self) -> str:
        """The consumer name, under which the inbox records processed events."""
        return self._consumer.name

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Call the consumer function with the event, unless the event was already processed.

        Raises ``ProviderError`` if the transaction does not commit.
        """
        deadline.check_remaining("before the consumer was called")
        call = ConsumerCall(self._consumer, self._database, deadline)
        try:
            # Upcast first: an event that can't be read must not be recorded as seen.
            with release_application_connections(), prevent_failure_loops(follows_failure=event.follows_failure):
                call.run(upcast_event(event.to_received_event(), self._consumer.versions))
        except BaseException as error:  # A consumer's sys.exit() or CancelledError must not end the delivery thread.
            failure = self._classify_error(event, error, deadline, connecting=call.connecting)
            overran = call.function_called and time.monotonic() > deadline.at + _OVERRUN_SECONDS
            if overran and failure.error_class is ErrorClass.TRANSIENT:
                # Attribute the failure to this event. Otherwise it would be blamed on a stalled worker and would not
                # count as an attempt.
                failure = ProviderError(
                    failure.code, str(failure), error_class=failure.error_class, reach=FailureScope.ONE
                )
            failure.is_connection_failure |= call.connecting
            if failure is error:
                raise
            if str(failure) != str(error):
                # A note is stored only in the delivery's history, which erasure covers. The error message can also
                # reach the audit log, through the circuit breaker.
                failure.add_note(describe_exception(error))
            raise failure from error
        result = SendResult.all_accepted(event.recipients)
        if call.function_called:
            return result
        return replace(result, remark="Skipped: the event is already in the inbox", remark_code="seen_before")

    def prune_inbox(self, *, sender_keeps_days: float, batch_size: int, wait: Callable[[float], bool]) -> int:
        """Delete expired inbox rows in batches and return the number deleted.

        The ``wait`` callback is called to sleep between batches, and can return True to stop early. Database errors
        are not caught.
        """
        total, removal = 0, build_inbox_cleanup_statement(sender_keeps_days=sender_keeps_days, limit=batch_size)
        while True:
            with release_application_connections():
                removed = int(self._database.fetch_value(removal, Deadline.after(_BATCH_SECONDS)))
            total += removed
            if removed < batch_size or wait(_PAUSE_SECONDS):
                return total

    def close(self) -> None:
        """Close pooled connections."""
        self._database.close()

    def _classify_error(
        self, event: OutgoingEvent, error: BaseException, deadline: Deadline, *, connecting: bool
    ) -> ProviderError:
        if isinstance(error, ProviderError):
            return error
        if isinstance(error, TransactionAbortedError):
            if error.__cause__ and is_connection_lost(error.__cause__):
                return self._classify_unexpected_error(event, error.__cause__, deadline, connecting=connecting)
            return ProviderError("consumer_not_committed", f"{self.name}: {error}", error_class=ErrorClass.TRANSIENT)
        if isinstance(error, EventRefusedError):
            return ProviderError("event_refused", str(error), error_class=ErrorClass.PERMANENT)
        if isinstance(error, EventVersionError):
            return ProviderError("event_version", str(error), error_class=ErrorClass.OPERATOR)
        return self._classify_unexpected_error(event, error, deadline, connecting=connecting)

    def _classify_unexpected_error(
        self, event: OutgoingEvent, error: BaseException, deadline: Deadline, *, connecting: bool
    ) -> ProviderError:
        name, state = self.name, find_sqlstate(error)
        if state == _CANCELED or ((state or isinstance(error, TimeoutError)) and not deadline.remaining_seconds()):
            return ProviderError(
                "timeout",
                f"{name}: the transaction timed out. Check the consumer for slow queries and lock waits",
                error_class=ErrorClass.TRANSIENT,
            )
        # asyncpg reports a failed connection attempt as a plain OSError.
        if is_database_unavailable(error) or (isinstance(error, OSError) and connecting):
            return ProviderError(
                "database_unavailable",
                f"{name}: the consumer's database is unavailable ({type(error).__name__}). Check the database log",
                error_class=ErrorClass.UNAVAILABLE,
            )
        # Log only the traceback, because the exception message may contain event data.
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
            f"{name}: the consumer raised {type(error).__name__}; see the worker's log",
            error_class=ErrorClass.TRANSIENT,
        )


def prune_inboxes(
    destinations: Iterable[Destination], *, sender_keeps_days: float, batch_size: int, wait: Callable[[float], bool]
) -> None:
    """Delete expired rows from each consumer's inbox. An unreachable database is skipped until the next run."""
    for consumer in destinations:
        if isinstance(consumer, PythonDestination):
            try:
                consumer.prune_inbox(sender_keeps_days=sender_keeps_days, batch_size=batch_size, wait=wait)
            except Exception as error:  # noqa: BLE001 - the consumer may use any driver
                _log.warning(
                    "inbox_retention_deferred", extra={"consumer": consumer.name, "exception": type(error).__name__}
                )
            finally:
                consumer.close()


def _load_consumer(reference: str) -> Consumer:
    module, _, name = reference.partition(":")
    if not module or not name:
        raise ConfigurationError('python: must be "module:function", such as "finance.events:cancelled"')
    with prefix_errors("python: "):
        found = getattr(load_module(module), name, None)
    if not isinstance(found, Consumer):
        problem = (
            "the module has no such function. Check the function name after the colon"
            if found is None
            else "the function is not a consumer. Decorate the function with @consumer(…)"
        )
        raise ConfigurationError(f"python: {reference}: {problem}")
    return found
