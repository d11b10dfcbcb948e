"""Reads Django models for a sync."""

# ruff: noqa: SLF001 - _meta and _base_manager are part of Django's public API

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any
from uuid import UUID

from asgiref.sync import sync_to_async
from django.core.exceptions import ValidationError
from django.db import connections, router, transaction
from django.db.models import Prefetch

from outbox_mail.errors import InvalidRequestError
from outbox_mail.sync.django_watcher import find_child_relation, watch_models
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.orm import InstanceMapper, SaveListener
from outbox_mail.sync.rows import Row


class DjangoOrm:
    """Loads rows through the base manager, so that a default manager's filter cannot hide one."""

    def __init__(self, kinds: Sequence[Kind]) -> None:
        for kind in kinds:
            _validate_model(kind)
        self._kinds = kinds
        self._is_receiving: ContextVar[bool] = ContextVar("is_receiving", default=False)
        self._is_watching = False

    @contextmanager
    def begin(self) -> Iterator[Any]:
        """Open a transaction on the primary database, and return its connection."""
        alias = router.db_for_write(self._kinds[0].model)
        with transaction.atomic(alias):
            yield connections[alias]

    def flush(self, handle: Any) -> None:
        """Check the handle. Django writes each change at once."""
        if not hasattr(handle, "alias"):
            raise InvalidRequestError("handle", f"is a {type(handle).__name__}", "Pass django.db.connection")

    def is_postgresql(self, handle: Any) -> bool:
        """Return whether the handle is connected to PostgreSQL."""
        return bool(handle.vendor == "postgresql")

    def parse_id(self, kind: Kind, value: Any) -> Any:
        """Return a primary key or a reference as the model's own type. Raises ``ValueError`` if it is not one."""
        if value is None or isinstance(value, bool) or hasattr(value, "_meta"):
            raise ValueError("not a primary key")
        try:
            return kind.model._meta.pk.to_python(str(value) if isinstance(value, UUID) else value)
        except ValidationError:
            raise ValueError("not a primary key") from None

    def list_ids(self, handle: Any, kind: Kind, after: Any, limit: int) -> list[Any]:
        """Return a page of primary keys in order."""
        query = _select_rows(handle, kind)
        return list((query if after is None else query.filter(pk__gt=after)).values_list("pk", flat=True)[:limit])

    def list_existing_ids(self, handle: Any, kind: Kind, ids: Collection[Any]) -> list[Any]:
        """Return those of the primary keys that have a row."""
        return list(_select_rows(handle, kind).filter(pk__in=ids).values_list("pk", flat=True))

    def load(self, handle: Any, kind: Kind, ids: Collection[Any], mapper: InstanceMapper, *, lock: bool) -> list[Row]:
        """Read and map the rows that exist. A query that fails in the mapping leaves the transaction usable."""
        query = _select_rows(handle, kind).filter(pk__in=ids)
        for name in kind.children:
            child_model = find_child_relation(kind, name).related_model
            children = child_model._default_manager.using(handle.alias)
            # Without a stable order, a new order of the children would count as a change.
            ordering = children.query.order_by or child_model._meta.ordering
            query = query.prefetch_related(Prefetch(name, children.order_by(*ordering, "pk")))
        if lock and handle.in_atomic_block and self.is_postgresql(handle):
            query = query.select_for_update(no_key=True, of=["self"])
        instances = list(query)
        if not instances or not handle.in_atomic_block:
            return [mapper(str(each.pk), each) for each in instances]
        with transaction.atomic(handle.alias):
            rows = [mapper(str(each.pk), each) for each in instances]
            if any(row.error for row in rows):
                transaction.set_rollback(True, handle.alias)
        return rows

    @contextmanager
    def mark_as_receiving(self, handle: Any) -> Iterator[None]:  # noqa: ARG002 - part of the interface
        """Make ``is_receiving()`` true for this thread or task within a block."""
        token = self._is_receiving.set(True)
        try:
            yield
        finally:
            self._is_receiving.reset(token)

    def is_receiving(self, handle: Any) -> bool:  # noqa: ARG002 - part of the interface
        """Return whether the changes of this thread or task come from the destination."""
        return self._is_receiving.get()

    def join_transaction(self, handle: Any) -> AbstractContextManager[None]:
        """Make the writes of a block atomic, because Django otherwise commits a row before it sends the signal."""
        atomic: AbstractContextManager[None] = transaction.atomic(handle.alias)
        return atomic

    async def run_sync[Result](self, handle: Any, function: Callable[[Any], Result]) -> Result:
        """Call a function in the thread in which Django's async methods run their queries."""
        self.flush(handle)
        alias = handle.alias
        result: Result = await sync_to_async(lambda: function(connections[alias]))()
        return result

    def watch(self, listener: SaveListener, sessions: Any) -> None:
        """Report each save and deletion to the listener."""
        if sessions is not None:
            raise InvalidRequestError("sessions", "is only for SQLAlchemy models", "Call watch() without it")
        if not self._is_watching:
            watch_models(self._kinds, listener, self.parse_id)
            self._is_watching = True


def _select_rows(handle: Any, kind: Kind) -> Any:
    # A key that is a one-to-one field would otherwise be sorted by the other model's ordering.
    return kind.model._base_manager.using(handle.alias).order_by(kind.model._meta.pk.attname)


def _validate_model(kind: Kind) -> None:
    field, options = f"kind {kind.name}", kind.model._meta
    if options.abstract:
        raise InvalidRequestError(field, "its model is abstract", "Name a concrete model")
    if len(getattr(options, "pk_fields", ())) > 1:
        raise InvalidRequestError(field, "its model has a composite primary key", "Sync a model with one key column")
    for name in kind.children:
        find_child_relation(kind, name)
