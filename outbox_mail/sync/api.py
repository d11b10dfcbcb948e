"""The base class for the requests that a ``Sync`` needs from an API."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any

lazy import httpx2

from outbox_mail.errors import EventRefusedError
lazy from outbox_mail.events.destinations.api.event import ApiEvent

Record = dict[str, Any]


class Api(ABC):
    """Makes the requests of a ``Sync``. A worker creates one instance for each event.

    A *record* is a dict with the API's ``"id"``, and with the row's primary key as ``"reference"``. That is None if the
    record has no reference. If the dict also has the mapped fields, a value that it already has is not written.
    """

    search_delay_seconds: float = 5
    """The longest time for which a search may miss a new record."""
    references_per_search: int = 50
    """The most references to pass to ``search()``, and the most rows to pass to ``match()``."""
    event: ApiEvent
    """The event that is being delivered. It has the ``account`` and an ``idempotency_key``."""
    client: httpx2.Client
    """The destination's client, which raises an exception for any status outside 2xx."""

    def __init__(self, event: ApiEvent, client: httpx2.Client) -> None:
        self.event, self.client = event, client

    @abstractmethod
    def fetch(self, kind: str, remote_id: str) -> Record | None:
        """Return the record that has this id, or None if there is none.

        Args:
            kind: The name of the row's ``Kind``.
            remote_id: The record's id as a string.
        """

    @abstractmethod
    def search(self, kind: str, references: list[str]) -> Iterable[Record]:
        """Return the records that have these references, including archived ones. Any other record is ignored.

        Args:
            kind: The name of the rows' ``Kind``.
            references: The rows' primary keys as strings.
        """

    @abstractmethod
    def create(self, kind: str, fields: Record) -> Any:
        """Create a record, and return its id.

        Args:
            kind: The name of the row's ``Kind``.
            fields: All of the row's fields, and its ``"reference"``. Each ``Ref`` has become the id of a record.
        """

    @abstractmethod
    def update(self, kind: str, record: Record, changes: Record) -> None:
        """Write the changed fields to a record, and leave its other fields alone.

        Args:
            kind: The name of the row's ``Kind``.
            record: The record as ``fetch()`` has just returned it.
            changes: The fields to write. There is at least one.
        """

    def match(self, kind: str, rows: list[Record]) -> Iterable[tuple[Record, Record]]:  # noqa: ARG002 - for subclasses
        """Yield a pair of a row and a record for each record that the API already has for one of these new rows.

        It is called before every creation. A matched record keeps its values, receives the row's later changes, and is
        never deleted. A row that has two records becomes a dead letter. By default, nothing matches.

        Args:
            kind: The name of the rows' ``Kind``.
            rows: For each row, its ``"reference"`` and those of its fields that hold no ``Ref``.
        """
        return ()

    def delete(self, kind: str, record: Record) -> None:  # noqa: ARG002 - for subclasses
        """Delete or archive the record of a deleted row. To keep the record, return without making a request.

        It is called only for a record that ``create()`` has returned and that no other row shares. By default, the
        event becomes a dead letter.

        Args:
            kind: The name of the row's ``Kind``.
            record: The record as ``fetch()`` has just returned it.
        """
        raise EventRefusedError(f"The {kind} was deleted, and {type(self).__name__} has no delete() method")

    def create_many(self, kind: str, records: list[Record]) -> Sequence[Any]:
        """Create several records in one request, for a kind with a ``batch_size``.

        Return a list that has, for each record in order, its id or an ``EventRefusedError`` with the API's reason. If
        the API rejects the whole request and creates nothing, raise ``EventRefusedError``, and the batch is halved.

        Args:
            kind: The name of the rows' ``Kind``.
            records: The ``fields`` of each record, as in ``create()``.
        """
        raise NotImplementedError

    def update_many(self, kind: str, updates: list[tuple[Record, Record]]) -> Sequence[EventRefusedError | None] | None:
        """Update several records in one request, for a kind with a ``batch_size``.

        Return None if all were accepted. Otherwise return a list that has, for each update in order, None or an
        ``EventRefusedError`` with the API's reason. If the API rejects the whole request, let the client's exception
        propagate, and the batch is halved.

        Args:
            kind: The name of the rows' ``Kind``.
            updates: Pairs of a record as ``search()`` returned it, and the fields to write.
        """
        raise NotImplementedError


def defines_method(api_class: type[Api], name: str) -> bool:
    """Return whether a subclass has its own version of an optional method."""
    return getattr(api_class, name) is not getattr(Api, name)
