"""Reports the rows that a SQLAlchemy session flushes, as they were before and as they are after."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from sqlalchemy import event, inspect, select, tuple_
from sqlalchemy.orm import Session, sessionmaker

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.sessions import get_session_connection
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.orm import Save, SaveListener
from outbox_mail.sync.rows import Key, Row

_IDS_PER_QUERY: Final = 1000


@dataclass
class _Flush:
    """What one flush has done to the rows of one kind, by reference."""

    references: set[str] = field(default_factory=set)
    before: dict[str, Row] = field(default_factory=dict)
    deleted: dict[str, Key] = field(default_factory=dict)


class SessionWatcher:
    """Listens to the flushes of one sessionmaker's sessions."""

    def __init__(self, kinds: Sequence[Kind], listener: SaveListener) -> None:
        self._kinds, self._listener = kinds, listener

    def listen(self, sessions: Any) -> None:
        """Start listening. Raises ``InvalidRequestError`` if ``sessions`` is not a sessionmaker."""
        target = _find_session_class(sessions)
        event.listen(target, "before_flush", self._read_before)
        event.listen(target, "after_flush", self._add_new_rows)
        event.listen(target, "persistent_to_deleted", self._add_deleted_row)
        event.listen(target, "after_flush_postexec", self._read_after)

    def _read_before(self, session: Session, *_: Any) -> None:
        flushes = session.info[self] = defaultdict(_Flush)
        instances = [*session.new, *session.dirty, *session.deleted]
        for kind in self._kinds:
            flush = flushes[kind.name]
            flush.references = _find_references(session, kind, instances, is_flushed=False)
            # A parent is locked before its children and its event, so that two saves cannot deadlock.
            flush.before = self._listener.load(session, kind, flush.references, lock=True)

    def _add_new_rows(self, session: Session, _: Any) -> None:
        """Add the rows whose keys the flush has assigned. The session still lists them as new."""
        instances = [*session.new, *session.dirty, *session.deleted]
        for kind in self._kinds:
            session.info[self][kind.name].references |= _find_references(session, kind, instances, is_flushed=True)

    def _add_deleted_row(self, session: Session, instance: Any) -> None:
        """Add a deleted row. An orphan is deleted without ever being in ``session.deleted``."""
        if self not in session.info:
            return  # A bulk DELETE has removed the instance, outside any flush.
        for kind in self._kinds:
            if isinstance(instance, kind.model):
                flush, reference = session.info[self][kind.name], str(inspect(instance).identity[0])
                before = flush.before.get(reference)
                flush.references.add(reference)
                flush.deleted[reference] = before.key if before else self._listener.find_key(kind, reference, instance)

    def _read_after(self, session: Session, _: Any) -> None:
        flushes, saves = session.info.pop(self), []
        for kind in self._kinds:
            flush = flushes[kind.name]
            after = self._listener.load(session, kind, flush.references)
            for reference in sorted(flush.references):
                before = flush.before.get(reference)
                if reference in after:
                    saves.append(Save(before, after[reference]))
                elif reference in flush.deleted:
                    saves.append(Save(before, Row(flush.deleted[reference]), is_deletion=True))
                elif before:
                    saves.append(Save(before, Row(before.key)))
        if saves:
            self._listener.report(session, saves)


def get_key_attribute(model: Any) -> Any:
    """Return the attribute of a model's primary key."""
    mapper = inspect(model)
    return getattr(model, mapper.get_property_by_column(mapper.primary_key[0]).key)


def _find_session_class(sessions: Any) -> Any:
    """Return the class whose events are those of the factory's sessions, and of no others."""
    if isinstance(sessions, sessionmaker):
        return sessions.class_
    default_class = getattr(getattr(sessions, "class_", None), "sync_session_class", None)
    if default_class is None:
        advice = "Pass a sessionmaker, an async_sessionmaker or a scoped session"
        raise InvalidRequestError("sessions", f"is a {type(sessions).__name__}", advice)
    # By default, every AsyncSession wraps the one Session class.
    base = sessions.kw.get("sync_session_class") or default_class
    own_class = type(base.__name__, (base,), {})
    sessions.configure(sync_session_class=own_class)
    return own_class


def _find_references(session: Session, kind: Kind, instances: Sequence[Any], *, is_flushed: bool) -> set[str]:
    """Return the rows of a kind that the flush may change, directly or through their children."""
    key_name, deleted = get_key_attribute(kind.model).key, session.deleted
    parents = [each for each in instances if isinstance(each, kind.model)]
    ids = set()
    for parent in parents:
        identity = inspect(parent).identity
        if identity is None:
            # An instance is new until the flush has ended.
            ids.add(getattr(parent, key_name) if is_flushed else None)
        elif parent in deleted or _is_modified(session, kind, parent):
            ids.update([identity[0], vars(parent).get(key_name)])
    for name in kind.children:
        relationship = inspect(kind.model).relationships[name]
        [(_, column)] = relationship.local_remote_pairs
        children = [each for each in instances if isinstance(each, relationship.mapper.class_)]
        children += [each for parent in parents for each in inspect(parent).attrs[name].history.added or () if each]
        foreign_key_name = relationship.mapper.get_property_by_column(column).key
        ids.update(vars(child).get(foreign_key_name) for child in children)
        if not is_flushed:
            ids.update(_read_present_parents(session, relationship.mapper, column, children))
    return {str(each) for each in ids if each is not None}


def _is_modified(session: Session, kind: Kind, instance: Any) -> bool:
    """Return whether to read a row. A customer who merely gains an order must not be locked."""
    has_other_children = any(inspect(instance).attrs[name].history.has_changes() for name in kind.children)
    return has_other_children or session.is_modified(instance, include_collections=False)


def _read_present_parents(session: Session, mapper: Any, column: Any, children: Iterable[Any]) -> list[Any]:
    """Return the parents that the children have in the database, because a child may be about to leave its parent."""
    identities = [identity for child in children if (identity := inspect(child).identity)]
    parent_ids: list[Any] = []
    for start in range(0, len(identities), _IDS_PER_QUERY):
        query = select(column).where(tuple_(*mapper.primary_key).in_(identities[start : start + _IDS_PER_QUERY]))
        parent_ids += get_session_connection(session).scalars(query)
    return parent_ids
