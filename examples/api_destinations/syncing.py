"""Keeps an API's records equal to the rows that ``rows.py`` reads. Copy this module unchanged."""

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any

import httpx

from outbox_mail import EventStatus, emit, get_event_statuses
from outbox_mail.events import ApiEvent, EventRefusedError, PostponeEvent

from . import rows

Entity = tuple[str, Any]
Record = dict[str, Any]


def sync(connection: Any, kind: str, row_id: Any, **options: Any) -> None:
    """Emit the row's event in the caller's transaction."""
    type_ = f"{kind}.sync"
    requires = rows.list_required(connection, kind, row_id)[:1000]  # The most that emit() accepts.
    emit(connection, type_, {}, entity=(kind, row_id), replaces=[type_], requires=requires, **options)


def sync_separately(entities: Iterable[Entity], **options: Any) -> None:
    """Emit each row's event in a transaction of its own, so that none can deadlock with the application."""
    for kind, row_id in entities:
        with rows.begin() as connection:
            sync(connection, kind, row_id, **options)


def sync_everything() -> None:
    """Emit an event for every row. Bulk priority lets new changes go first."""
    for kind in rows.MODELS:
        with rows.begin() as connection:
            row_ids = rows.list_row_ids(connection, kind)
        sync_separately([(kind, row_id) for row_id in row_ids], priority="bulk")


def is_rejection(error: Exception) -> bool:
    """Return whether the error is about the data, rather than an outage or a rate limit."""
    if isinstance(error, httpx.HTTPStatusError):
        return error.response.is_client_error and error.response.status_code not in {401, 408, 429}
    return isinstance(error, EventRefusedError | PostponeEvent)


class Syncer(ABC):
    """Handles one event. A record is a dict with the API's ``id``, and the row's primary key as ``reference``."""

    destination: str
    """The name in the destinations file."""
    search_delay_seconds: float
    """The longest time for which a search may miss a new record."""
    references_per_search: int

    def __init__(self, event: ApiEvent, client: httpx.Client) -> None:
        self.event, self.client = event, client
        self.kind, self.reference = event.entity

    @abstractmethod
    def fetch(self, kind: str, remote_id: Any) -> Record | None:
        """Return the record that has this id, or None."""

    @abstractmethod
    def search(self, kind: str, references: list[str]) -> Iterable[Record]:
        """Return the records that have these references, including archived ones. Any others are ignored."""

    @abstractmethod
    def write(self, record: Record | None, row: Record) -> Record:
        """Make the record match the row, or create it if it is None. Return the record as it is afterwards."""

    def run(self) -> Any:
        """Make the API match the event's row, and return the record's id."""
        with rows.begin() as connection:
            row = rows.read_row(connection, self.kind, self.reference)
        if row is None:
            raise EventRefusedError(f"The {self.kind} is not in the application's database")
        before = self._find_own_record()
        after = self.write(before, row)
        if after != before or self.event.may_be_duplicate:
            self._release_dependents()
        return after["id"]

    def require(self, kind: str, row_ids: Iterable[Any]) -> list[Record]:
        """Return the records of other rows. If the API lacks any, sync them again and postpone this event."""
        references = [str(row_id) for row_id in row_ids]
        records = self._search_exactly(kind, references)
        missing = sorted(set(references) - records.keys())
        statuses = {status.entity[1]: status for status in self._get_statuses([(kind, each) for each in missing])}
        for index, reference in enumerate(missing):
            remote_id = statuses[reference].remote_id if reference in statuses else None
            record = self._fetch_exactly(kind, reference, remote_id)
            if record is None:
                # A row whose event has an error is retried anyway, or waits for its correction.
                failing = {each for each, status in statuses.items() if status.error_code}
                sync_separately([(kind, each) for each in missing[index:] if each not in failing], priority="high")
                seconds = 30 if failing else 5
                raise PostponeEvent(seconds, f"{self.destination} does not have {kind} {reference} yet")
            records[reference] = record
        return [records[reference] for reference in references]

    def _find_own_record(self) -> Record | None:
        kind, reference = self.kind, self.reference
        if record := self._fetch_exactly(kind, reference, self.event.remote_id):
            return record
        found = self._search_exactly(kind, [reference])
        if not found and self.event.may_be_duplicate and self.search_delay_seconds:
            self._require_all()  # An event that would be postponed anyway need not occupy a thread first.
            # An earlier call may have created the record a moment ago, and then failed before it returned the id.
            time.sleep(self.search_delay_seconds)
            found = self._search_exactly(kind, [reference])
        # A search may return outdated fields, so the record is read again.
        return self._fetch_exactly(kind, reference, found[reference]["id"]) if found else None

    def _require_all(self) -> None:
        with rows.begin() as connection:
            required = rows.list_required(connection, self.kind, self.reference)
        for kind in rows.MODELS:
            self.require(kind, [row_id for row_kind, row_id in required if row_kind == kind])

    def _fetch_exactly(self, kind: str, reference: str, remote_id: Any) -> Record | None:
        """Check the reference, because a restored API may have given the id to another record."""
        record = None if remote_id is None else self.fetch(kind, remote_id)
        return record if record and str(record["reference"]) == reference else None

    def _search_exactly(self, kind: str, references: list[str]) -> dict[str, Record]:
        """Accept only an equal reference, because a search for 7 may also return 71."""
        references, records = sorted(set(references)), {}
        for start in range(0, len(references), self.references_per_search):
            batch = references[start : start + self.references_per_search]
            for record in self.search(kind, batch):
                if str(record["reference"]) in batch:
                    records[str(record["reference"])] = record
                if records.keys() >= set(batch):
                    break
        return records

    def _release_dependents(self) -> None:
        """Sync the rows that the API has rejected, or is about to reject, perhaps because of this record."""
        with rows.begin() as connection:
            dependents = rows.list_dependents(connection, self.kind, self.reference)
        statuses = self._get_statuses(dependents)
        sync_separately([status.entity for status in statuses if status.error_code or status.state == "sending"])

    def _get_statuses(self, entities: list[Entity]) -> list[EventStatus]:
        if not entities:
            return []
        with rows.begin() as connection:
            return get_event_statuses(connection, entities=entities, destination=self.destination, latest=True)
