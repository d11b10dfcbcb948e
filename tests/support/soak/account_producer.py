"""The accounts' traffic: a steady trickle of emails and events, plus the batches that faults commit."""

import itertools
from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID, uuid4

import psycopg

from outbox_mail import emit, enqueue
from tests.support.soak.accounts import ACCOUNTS, EVENT_TYPE
from tests.support.soak.email_producer import EnqueuedEmails
from tests.support.soak.event_producer import EmittedEvents
from tests.support.soak.producer import Producer

_KIND: Final = "account"
_NEW_INVOICE_SHARE: Final = 0.5


class AccountProducer(Producer):
    """Commits an email and an event about one account's invoice in each transaction."""

    def __init__(self, url: str, seed: int, *, rate: float, enqueued: EnqueuedEmails) -> None:
        super().__init__(url, seed, rate=rate)
        self.emitted = EmittedEvents()
        self._enqueued = enqueued
        self._numbers = itertools.count(1)
        self._open_invoices = {account: next(self._numbers) for account in ACCOUNTS}

    def commit_batch(self, accounts: Sequence[str]) -> set[UUID]:
        """Commit an email and an event for each item of ``accounts``, and return the ids. None waits for another."""
        with psycopg.connect(self._url) as connection:
            return self._commit(connection, {next(self._numbers): account for account in accounts})

    def _transact(self, connection: psycopg.Connection[Any]) -> int:
        account = self._random.choice(ACCOUNTS)
        if self._random.random() < _NEW_INVOICE_SHARE:
            self._open_invoices[account] = next(self._numbers)
        self._commit(connection, {self._open_invoices[account]: account})
        return 1

    def _commit(self, connection: psycopg.Connection[Any], owners: dict[int, str]) -> set[UUID]:
        emails, events = {}, set()
        for invoice, account in owners.items():
            address = f"healthy-{uuid4().hex}@example.com"
            id_ = enqueue(connection, to=address, template="HELLO", parameters={"name": "Ada"}, account=account)
            emails[id_] = _KIND
            self._enqueued.providers[id_] = account
            data = {"invoice": invoice, "owner": account}
            events.add(emit(connection, EVENT_TYPE, data, entity=("invoice", invoice), account=account))
        try:
            connection.commit()
        except psycopg.Error:
            self._enqueued.in_doubt.update(emails)
            self.emitted.in_doubt.update(events)
            raise
        self._enqueued.committed.update(emails)
        self.emitted.committed.update(events)
        return {*emails, *events}
