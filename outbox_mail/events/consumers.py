"""Functions that the service's workers call with events, each in a transaction of its own database."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.event import Event
from outbox_mail.events.upcast import BY_STEPS, place_of

Function = Callable[[Event, Any], object]
Transactions = Callable[[], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]

_places: Final[dict[str, str]] = {}


@dataclass(frozen=True, slots=True)
class Consumer:
    """What ``consumer`` makes of a function. Called by a program or a test, it is the function itself."""

    name: str
    database: str | Transactions
    function: Function
    versions: Mapping[str, int] | None

    def __call__(self, event: Event, connection: Any) -> object:
        """Call the function, with no transaction and no inbox around it."""
        return self.function(event, connection)


def consumer(
    name: str, *, database: str | Transactions, versions: Mapping[str, int] | None = BY_STEPS
) -> Callable[[Function], Consumer]:
    """Have the service's workers call a function with each event of a destination, once in effect.

    ::

        @consumer("finance", database="FINANCE_DATABASE_URL")
        def cancelled(event, connection):
            connection.execute("DELETE FROM invoices WHERE order_id = %s", [event.data["order"]])

    One transaction records the event in ``outbox_inbox`` of that database, runs the function and commits. The function
    never commits. If it raises, nothing of it stays, and the event comes again later; after ``EventRefusedError`` it
    does not. The function may be ``async def``; a generator function raises ``ConfigurationError``.

    ``name``
        Under it the inbox knows what was seen. Each function has a name of its own, which never changes: under a new
        name, events that are repeated take effect again.
    ``database``
        The environment variable that holds the database's URL; the function gets a psycopg ``Connection``, or an
        ``AsyncConnection`` if it is ``async def``. Or a factory for a context manager that opens a transaction and
        commits it, such as ``sessionmaker(engine).begin`` or ``async_sessionmaker(engine).begin``; the function gets
        what that yields.
    ``versions``
        By type, the version whose data the function reads, where no ``upcast`` leads to it and it is not 1. None: all
        events as they were emitted.
    """
    if isinstance(database, str) and "://" in database:
        raise ConfigurationError("consumer: database is the name of an environment variable, not a URL")

    def make(function: Function) -> Consumer:
        place = place_of(function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigurationError(f"consumer: {place} is a generator, so its body would never run. Remove the yield")
        if _places.setdefault(name, place) != place:
            # The second would never see an event that the first has seen.
            raise ConfigurationError(
                f"consumer: {name} is the name of {_places[name]} already. Give {place} a name of its own"
            )
        return Consumer(name, database, function, versions)

    return make
