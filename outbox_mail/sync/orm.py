"""The interface through which a sync reads and watches an ORM's models."""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.rows import Key, Row

InstanceMapper = Callable[[str, Any], Row]
"""Maps a reference and its model instance to a row. It raises no exception, but returns it in the row."""


class Save(NamedTuple):
    """A row as the application's transaction saw it before and after a write."""

    before: Row | None
    """None if the row is new, or was not read."""
    after: Row
    is_deletion: bool = False
    """Whether the transaction has deleted the row. Otherwise a row that does not exist is merely not visible."""


class SaveListener(Protocol):
    """What a watcher needs from its sync."""

    def load(self, handle: Any, kind: Kind, ids: Collection[Any], *, lock: bool = False) -> dict[str, Row]:
        """Return the rows that exist, by reference."""

    def find_key(self, kind: Kind, reference: str, instance: Any) -> Key:
        """Return the key of a model instance that can no longer be loaded."""

    def report(self, handle: Any, saves: Sequence[Save]) -> None:
        """Emit the events for the saves."""


class Orm(Protocol):
    """An ORM. Creating one raises ``InvalidRequestError`` if a kind's model is not supported."""

    def begin(self) -> AbstractContextManager[Any]:
        """Open a transaction on the primary database, and return its handle."""

    def flush(self, handle: Any) -> None:
        """Write the handle's pending changes."""

    def is_postgresql(self, handle: Any) -> bool:
        """Return whether the handle is connected to PostgreSQL, rather than to the SQLite of an application's tests."""

    def parse_id(self, kind: Kind, value: Any) -> Any:
        """Return a primary key or a reference as the model's own type. Raises ``ValueError`` if it is not one."""

    def list_ids(self, handle: Any, kind: Kind, after: Any, limit: int) -> list[Any]:
        """Return a page of primary keys in order. ``after`` is the last one of the previous page, or None."""

    def list_existing_ids(self, handle: Any, kind: Kind, ids: Collection[Any]) -> list[Any]:
        """Return those of the primary keys that have a row."""

    def load(self, handle: Any, kind: Kind, ids: Collection[Any], mapper: InstanceMapper, *, lock: bool) -> list[Row]:
        """Read and map the rows that exist. A query that fails in the mapping leaves the transaction usable."""

    def mark_as_receiving(self, handle: Any) -> AbstractContextManager[None]:
        """Make ``is_receiving()`` true within a block, without any I/O."""

    def is_receiving(self, handle: Any) -> bool:
        """Return whether the handle's changes come from the destination."""

    def join_transaction(self, handle: Any) -> AbstractContextManager[None]:
        """Make the writes of a block atomic, if the handle would otherwise commit each of them."""

    async def run_sync[Result](self, handle: Any, function: Callable[[Any], Result]) -> Result:
        """Call a function with the synchronous form of an asynchronous handle."""

    def watch(self, listener: SaveListener, sessions: Any) -> None:
        """Report every save to the listener. Watching the same sessions again has no effect."""
