"""Reports the rows that Django saves and deletes, as they were before and as they are after."""

# ruff: noqa: SLF001 - _meta and _base_manager are part of Django's public API

from collections.abc import Callable, Sequence
from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.models import signals

from outbox_mail.errors import InvalidRequestError
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.orm import Save, SaveListener
from outbox_mail.sync.rows import Row


def find_child_relation(kind: Kind, name: str) -> Any:
    """Return the reverse relation that ``children`` names. Raises ``InvalidRequestError`` if it is not supported."""
    for relation in kind.model._meta.related_objects:
        is_foreign_key = relation.one_to_many or relation.one_to_one
        if relation.get_accessor_name() == name and is_foreign_key and relation.field.target_field.primary_key:
            return relation
    raise InvalidRequestError(
        f"kind {kind.name}",
        f"{name!r} is not the reverse of a foreign key to its model's primary key",
        "Use the related_name, such as 'lines' or 'line_set'. For many-to-many, use that of the through model",
    )


def watch_models(kinds: Sequence[Kind], listener: SaveListener, parse_id: Callable[[Kind, Any], Any]) -> None:
    """Connect the signals of each kind's model and children."""
    for kind in kinds:
        _ModelWatcher(kind, listener, parse_id, kind.model, None).connect()
        for name in kind.children:
            relation = find_child_relation(kind, name)
            _ModelWatcher(kind, listener, parse_id, relation.related_model, relation.field.attname).connect()


class _ModelWatcher:
    """Watches the model of a kind, or a child model whose ``foreign_key_name`` holds the key of a row of that kind."""

    def __init__(
        self,
        kind: Kind,
        listener: SaveListener,
        parse_id: Callable[[Kind, Any], Any],
        model: Any,
        foreign_key_name: str | None,
    ) -> None:
        self._kind, self._listener, self._parse_id = kind, listener, parse_id
        self._model, self._foreign_key_name = model._meta.concrete_model, foreign_key_name
        self._attribute = f"_outbox_sync_{id(self)}"
        """The attribute that carries the rows as they were from one signal to the next."""

    def connect(self) -> None:
        # A receiver without a sender would disable fast deletion for every model. The subclasses include proxies.
        for sender in apps.get_models(include_auto_created=True):
            if issubclass(sender, self._model):
                self._connect(signals.pre_save, sender, self._read_before_save)
                self._connect(signals.post_save, sender, self._report_save)
            # A subclass with a table of its own is deleted first, and then its parent gets these signals too.
            if sender._meta.concrete_model is self._model:
                self._connect(signals.pre_delete, sender, self._read_before_deletion)
                self._connect(signals.post_delete, sender, self._report_deletion)

    def _connect(self, signal: Any, sender: Any, handler: Callable[..., None]) -> None:
        def receive(using: str, **arguments: Any) -> None:
            # Workers read one database. A copy of the row in another, such as an archive, is not synced.
            if using == router.db_for_write(self._kind.model):
                handler(using=using, **arguments)

        signal.connect(receive, sender, weak=False)

    def _read_before_save(self, instance: Any, using: str, **_: Any) -> None:
        references = self._list_references(instance)
        if self._foreign_key_name and instance.pk is not None:
            # A child may be about to leave its parent.
            stored = self._model._base_manager.using(using).filter(pk=instance.pk)
            references |= {str(each) for each in stored.values_list(self._foreign_key_name, flat=True) if each}
        # A parent is locked before its children and its event, so that two saves cannot deadlock.
        vars(instance)[self._attribute] = self._listener.load(connections[using], self._kind, references, lock=True)

    def _report_save(self, instance: Any, using: str, **_: Any) -> None:
        before = vars(instance).pop(self._attribute, {})
        self._report(using, before, self._list_references(instance) | before.keys(), is_deletion=False)

    def _read_before_deletion(self, instance: Any, using: str, origin: Any = None, **_: Any) -> None:
        """Read a row once for each call of ``delete()``, however many of its children that call removes."""
        before = vars(instance if origin is None else origin).setdefault(self._attribute, {})
        references = self._list_references(instance) - before.keys()
        before |= self._listener.load(connections[using], self._kind, references, lock=True)

    def _report_deletion(self, instance: Any, using: str, origin: Any = None, **_: Any) -> None:
        """Report a row at the first signal for it. Django has by then deleted all instances of the model."""
        carrier = vars(instance if origin is None else origin)
        unreported = carrier.get(self._attribute, {})
        before = {each: unreported.pop(each) for each in self._list_references(instance) if each in unreported}
        if not unreported:
            carrier.pop(self._attribute, None)
        self._report(using, before, set(before), is_deletion=self._foreign_key_name is None)

    def _report(self, using: str, before: dict[str, Row], references: set[str], *, is_deletion: bool) -> None:
        after = self._listener.load(connections[using], self._kind, references)
        saves = [Save(before.get(reference), row) for reference, row in after.items()]
        if self._foreign_key_name is None:  # A parent's own signal reports that it is gone.
            gone = [row for reference, row in before.items() if reference not in after]
            saves += [Save(row, Row(row.key), is_deletion) for row in gone]
        if saves:
            self._listener.report(connections[using], saves)

    def _list_references(self, instance: Any) -> set[str]:
        """Return the reference of the row that the instance is or belongs to, if it has a valid one."""
        try:
            value = getattr(instance, self._foreign_key_name or self._model._meta.pk.attname)
            return {str(self._parse_id(self._kind, value))}
        except ValueError:
            return set()
