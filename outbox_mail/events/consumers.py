"""The ``@consumer`` decorator, which registers a function that handles events inside a database transaction."""

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.event import Event
from outbox_mail.events.upcast import INFER_VERSIONS, get_function_path

ConsumerFunction = Callable[[Event, Any], object]
TransactionFactory = Callable[[], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]

_paths_by_name: Final[dict[str, str]] = {}


@dataclass(frozen=True, slots=True)
class Consumer:
    """An event handler registered with ``@consumer``. Calling the instance calls the undecorated function."""

    name: str
    database: str | TransactionFactory
    function: ConsumerFunction
    versions: Mapping[str, int] | None

    def __call__(self, event: Event, connection: Any) -> object:
        """Call the function without opening a transaction or recording the event in the inbox."""
        return self.function(event, connection)


def consumer(
    name: str, *, database: str | TransactionFactory, versions: Mapping[str, int] | None = INFER_VERSIONS
) -> Callable[[ConsumerFunction], Consumer]:
    """Register a function that workers call for each event sent to a destination. Duplicate events are skipped.

    ::

        @consumer("finance", database="FINANCE_DATABASE_URL")
        def cancelled(event, connection):
            connection.execute("DELETE FROM invoices WHERE order_id = %s", [event.data["order"]])

    One transaction records the event in the ``outbox_inbox`` table of ``database``, runs the function and commits. The
    function must not commit. If it raises, the transaction is rolled back and the event is retried, unless the
    exception is ``EventRefusedError``. The function may be ``async def``; a generator function raises
    ``ConfigurationError``.

    ``name``
        The name under which the inbox records processed events. It must be unique and must never change: under a new
        name, redelivered events are processed again. It is not an event type: the destination's ``events`` key selects
        the events, and must name an event of the outbox, such as ``mail.failed``, exactly to receive it.
    ``database``
        The name of an environment variable that holds the database's URL, or a transaction factory. With a variable
        name, the function receives a psycopg ``Connection`` (an ``AsyncConnection`` for ``async def``). A factory, such
        as ``sessionmaker(engine).begin`` or ``async_sessionmaker(engine).begin``, returns a context manager that opens
        and commits a transaction. The function receives the value that the context manager yields.
    ``versions``
        The data version that the function expects, by event type. The default is the version that the last ``upcast``
        step produces, or 1. Pass None to receive all events as they were emitted.
    """
    if isinstance(database, str) and "://" in database:
        raise ConfigurationError("consumer: database must be the name of an environment variable, not a URL")

    def decorate(function: ConsumerFunction) -> Consumer:
        path = get_function_path(function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigurationError(f"consumer: {path} is a generator, so its body would never run. Remove the yield")
        if _paths_by_name.setdefault(name, path) != path:
            # With a shared name, the second consumer would skip every event that the first has processed.
            raise ConfigurationError(
                f"consumer: the name {name} is already used by {_paths_by_name[name]}. "
                f"Pass a unique name to the @consumer decorator of the function {path}"
            )
        return Consumer(name, database, function, versions)

    return decorate
