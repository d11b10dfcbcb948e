"""The receiver's half: an event is recorded in the transaction that does its work, so it takes effect once."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from outbox_mail.errors import ConfigurationError, InvalidRequestError, TransactionAbortedError
from outbox_mail.events.cloudevents import read
from outbox_mail.events.event import Event
from outbox_mail.events.inbox_store import IS_RECORDED_SQL, bind_key, record, record_async, remove_old
from outbox_mail.events.signing import check_secret, verify
from outbox_mail.events.upcast import BY_STEPS, in_newest_version
from outbox_mail.outbox.write.drivers import Statement, run_async, runner


class Inbox:
    """Takes signed events in a service that only receives. It needs no worker, no broker and none of our settings.

    ::

        inbox = Inbox("finance", secrets=[os.environ["SHOP_SECRET"]])

        with Session.begin() as session, inbox.receive(session, request.headers, body) as event:
            if event:
                session.add(Refund(order_id=event.data["order"]))

    ``consumer``
        The table ``outbox_inbox`` knows under this name what was seen. It never changes: under a new name, events that
        are repeated take effect again.
    ``secrets``
        What the sender signs with, as ``whsec_…``: the old and the new one while it is replaced.
    ``versions``
        By type, the version whose data the program reads, where no ``upcast`` leads to it and it is not 1. None: all
        events as they were emitted.

    Raises ``ConfigurationError`` for a secret that can't be one.
    """

    def __init__(self, consumer: str, *, secrets: Sequence[str], versions: Mapping[str, int] | None = BY_STEPS) -> None:
        self._consumer, self._versions = consumer, versions
        self._secrets = [secrets] if isinstance(secrets, str) else list(secrets)
        if not self._secrets:
            raise ConfigurationError("secrets: there is none, so nobody could send anything. Pass the sender's")
        for secret in self._secrets:
            check_secret(secret)

    @contextmanager
    def receive(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Iterator[Event | None]:
        """Like ``accept``, and check at the end of the block that the transaction still contains the event.

        Raises ``TransactionAbortedError`` if the block caught a database error outside a savepoint, rolled back or
        closed the handle. The commit would raise nothing then, and the receiver would acknowledge a lost event.
        """
        event = self.accept(handle, headers, body)
        yield event
        if event:
            try:
                [(recorded,)] = runner(handle)(self._build_check(event))
            except Exception as error:
                raise TransactionAbortedError from error
            if not recorded:
                raise TransactionAbortedError

    @asynccontextmanager
    async def areceive(self, handle: Any, headers: Mapping[str, str], body: bytes) -> AsyncIterator[Event | None]:
        """``receive`` on an asynchronous handle."""
        event = await self.aaccept(handle, headers, body)
        yield event
        if event:
            try:
                [(recorded,)] = await run_async(handle, self._build_check(event))
            except Exception as error:
                raise TransactionAbortedError from error
            if not recorded:
                raise TransactionAbortedError

    def accept(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Event | None:
        """Verify a request and record its event in the transaction of ``handle``; None: it was seen before.

        Do the event's work in the same transaction, commit, and only then answer. Roll back or crash, and the event was
        not seen: it takes effect when it comes again. While another request with the same event is under way, this one
        waits for its commit, and goes ahead if that one rolls back.

        ``handle`` is whatever ``emit`` takes. ``body`` is what arrived, byte by byte. Raises ``InvalidRequestError``
        for a handle that can't be used or is in autocommit; ``SignatureError`` unless the request was signed with one
        of the secrets within the last five minutes; ``EventFormatError`` when it holds no event; ``EventVersionError``
        when the program is too old for it. The driver's own errors pass through. Under REPEATABLE READ, one of two
        copies that come at once gets a serialization error, and is known when it comes again.
        """
        event = self._verified(headers, body)
        return event if record(handle, self._consumer, event.source, event.id) else None

    async def aaccept(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Event | None:
        """``accept`` on a SQLAlchemy ``AsyncSession`` or ``AsyncConnection``, or a psycopg ``AsyncConnection``."""
        event = self._verified(headers, body)
        return event if await record_async(handle, self._consumer, event.source, event.id) else None

    def retain(self, handle: Any, *, sender_keeps_days: float = 90, limit: int = 1000) -> int:
        """Forget the ``limit`` events that were received first, if they are old enough; returns how many went.

        Call it daily, and again at once while it returns ``limit``, each time in a transaction of its own. An event
        must be known here for as long as anybody can send it again: ``sender_keeps_days`` is how long a sender keeps
        an event that it is done with, and what was received twice as long ago goes. It goes for every consumer that
        shares the table.
        """
        return remove_old(handle, sender_keeps_days=sender_keeps_days, limit=limit)

    def _build_check(self, event: Event) -> Statement:
        return Statement(IS_RECORDED_SQL, bind_key(self._consumer, event.source, event.id))

    def _verified(self, headers: Mapping[str, str], body: bytes) -> Event:
        if not isinstance(body, bytes):
            raise InvalidRequestError(
                "body", f"it is {type(body).__name__}", "Pass the bytes as they arrived: what was signed is those"
            )
        verify(self._secrets, headers, body)
        return in_newest_version(read(body), self._versions)
