"""The transactional inbox, which records processed events so that a receiver can ignore duplicates."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from outbox_mail.errors import ConfigurationError, InvalidRequestError, TransactionAbortedError
from outbox_mail.events.cloudevents import parse_cloudevent
from outbox_mail.events.event import Event
from outbox_mail.events.inbox_store import (
    IS_RECORDED_SQL,
    build_inbox_key_parameters,
    delete_expired_entries,
    record_event,
    record_event_async,
    run_inbox_statement,
    run_inbox_statement_async,
)
from outbox_mail.events.signing import validate_signing_secret, verify
from outbox_mail.events.upcast import INFER_VERSIONS, upcast_event
from outbox_mail.outbox.records import FAILURE_ENTITY_TYPE
from outbox_mail.outbox.write.drivers import Statement
from outbox_mail.outbox.write.options import prevent_failure_loops


class Inbox:
    """Verifies and deduplicates signed events in a receiving service. Requires no worker, broker or settings.

    ::

        inbox = Inbox("finance", secrets=[os.environ["SHOP_SECRET"]])

        with Session.begin() as session, inbox.receive(session, request.headers, body) as event:
            if event:
                session.add(Refund(order_id=event.data["order"]))

    ``consumer``
        The name under which ``outbox_inbox`` records processed events. It must never change: under a new name,
        redelivered events are processed again.
    ``secrets``
        The producer's signing secrets (``whsec_…``). Pass both the old and the new secret during rotation.
    ``versions``
        The data version that the receiver expects, by event type. The default is the version that the last ``upcast``
        step produces, or 1. Pass None to receive all events as they were emitted.

    Raises ``ConfigurationError`` if a secret is malformed.
    """

    def __init__(
        self, consumer: str, *, secrets: Sequence[str], versions: Mapping[str, int] | None = INFER_VERSIONS
    ) -> None:
        self._consumer, self._versions = consumer, versions
        self._secrets = [secrets] if isinstance(secrets, str) else list(secrets)
        if not self._secrets:
            raise ConfigurationError("secrets: must not be empty. Pass the producer's signing secret")
        for secret in self._secrets:
            validate_signing_secret(secret)

    @contextmanager
    def receive(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Iterator[Event | None]:
        """Verify a request, record its event in the inbox, and yield the event, or None if it is a duplicate.

        Unlike ``accept()``, this checks at the end of the ``with`` block that the transaction can still commit. It
        raises ``TransactionAbortedError`` if the block caught a database error outside a savepoint, rolled back or
        closed the connection. Without this check, the commit would appear to succeed and the receiver would
        acknowledge a lost event.

        If it is a failure event, such as ``mail.failed``, messages written in the block emit no such event.
        """
        event = self.accept(handle, headers, body)
        with prevent_failure_loops(follows_failure=_is_failure_event(event)):
            yield event
        if event:
            try:
                [(recorded,)] = run_inbox_statement(handle, self._build_is_recorded_query(event))
            except Exception as error:
                raise TransactionAbortedError from error
            if not recorded:
                raise TransactionAbortedError

    @asynccontextmanager
    async def areceive(self, handle: Any, headers: Mapping[str, str], body: bytes) -> AsyncIterator[Event | None]:
        """Verify, record and yield an event on an async connection or session. See ``receive()`` for details."""
        event = await self.aaccept(handle, headers, body)
        with prevent_failure_loops(follows_failure=_is_failure_event(event)):
            yield event
        if event:
            try:
                [(recorded,)] = await run_inbox_statement_async(handle, self._build_is_recorded_query(event))
            except Exception as error:
                raise TransactionAbortedError from error
            if not recorded:
                raise TransactionAbortedError

    def accept(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Event | None:
        """Verify a request and record its event in the transaction of ``handle``. Return None for a duplicate.

        Handle the event in the same transaction, and commit before responding. After a rollback or crash the event is
        not recorded, so it is processed when it is redelivered. A concurrent request for the same event waits for the
        first transaction, and proceeds if that transaction rolls back.

        ``handle`` accepts the same types as in ``emit``. ``body`` is the raw request body. Raises
        ``InvalidRequestError`` if the handle is unsupported or in autocommit mode, ``SignatureError`` unless the
        request was signed with one of the secrets in the last five minutes, ``EventFormatError`` if the body is not a
        valid event, and ``EventVersionError`` if the version is unsupported. Driver errors propagate. Under REPEATABLE
        READ, one of two concurrent duplicates gets a serialization error and is deduplicated on redelivery.
        """
        event = self._verify_and_parse_request(headers, body)
        return event if record_event(handle, self._consumer, event.source, event.id) else None

    async def aaccept(self, handle: Any, headers: Mapping[str, str], body: bytes) -> Event | None:
        """Verify a request and record its event on an async connection or session. Return None for a duplicate.

        ``handle`` accepts the same types as in ``aemit``. See ``accept()`` for details.
        """
        event = self._verify_and_parse_request(headers, body)
        return event if await record_event_async(handle, self._consumer, event.source, event.id) else None

    def retain(self, handle: Any, *, sender_keeps_days: float = 90, limit: int = 1000) -> int:
        """Delete up to ``limit`` expired inbox rows, oldest first, and return the number deleted.

        Call this daily, and repeat the call in a new transaction until it returns less than ``limit``. Rows are
        deleted for all consumers that share the table.

        Set ``sender_keeps_days`` to the number of days for which the producer keeps finished events. Inbox rows are
        kept twice as long, so that an event is still recognised as a duplicate if it is resent late.
        """
        return delete_expired_entries(handle, sender_keeps_days=sender_keeps_days, limit=limit)

    def _build_is_recorded_query(self, event: Event) -> Statement:
        return Statement(IS_RECORDED_SQL, build_inbox_key_parameters(self._consumer, event.source, event.id))

    def _verify_and_parse_request(self, headers: Mapping[str, str], body: bytes) -> Event:
        if not isinstance(body, bytes):
            raise InvalidRequestError(
                "body",
                f"must be bytes, not {type(body).__name__}",
                "Pass the raw request body, which is needed to verify the signature",
            )
        verify(self._secrets, headers, body)
        return upcast_event(parse_cloudevent(body), self._versions)


def _is_failure_event(event: Event | None) -> bool:
    return event is not None and event.entity[0] == FAILURE_ENTITY_TYPE
