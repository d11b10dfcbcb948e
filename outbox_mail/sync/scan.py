"""Compares all rows with their states, for ``catch_up()`` and ``repair()``. It makes no request.

Each page has short transactions of its own, so memory stays constant and no lock is held for long.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from outbox_mail.constants import Priority
from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.own_names import validate_account
from outbox_mail.outbox.write.current_account import NO_ACCOUNT, resolve_account
from outbox_mail.sync.emission import build_event, emit_separately, is_valid_entity
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.noted_changes import apply_notes, is_behind, is_given_up
from outbox_mail.sync.notes import Reason
from outbox_mail.sync.rows import Key, Row
from outbox_mail.sync.snapshots import lock_snapshots
from outbox_mail.sync.source import Source
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Store, is_dead_letter, is_dismissed, is_on_its_way
from outbox_mail.sync.transitions import give_up

_PAGE_SIZE: Final = 500


@dataclass(frozen=True, kw_only=True)
class SyncCounts:
    """The numbers of rows that ``catch_up()`` or ``repair()`` has handled."""

    checked: int = 0
    """The rows that were read, and the missing rows that once had an event."""
    emitted: int = 0
    """The rows for which an event was emitted."""
    skipped: int = 0
    """The rows that got no event because they are unchanged since they were rejected or given up, or have an invalid
    key."""


ProgressFunction = Callable[[SyncCounts], object]


@dataclass
class _Selection:
    """The rows of a page that get an event, and the number of those that are skipped."""

    rows: list[Row]
    skipped: int = 0


class Scan:
    """One run over the rows of one account, or of all."""

    def __init__(self, source: Source, kind_name: str | None, account: Any, progress: ProgressFunction | None) -> None:
        self._source, self._progress = source, progress
        if account is None and source.account_context:
            account = resolve_account(None) or NO_ACCOUNT
        self._is_of_all_accounts = account is None
        self._account = None if account is None or account is NO_ACCOUNT else validate_account(account)
        named = source.kinds.values() if kind_name is None else [source.get_kind(kind_name)]
        self._kinds = [kind for kind in named if self._covers(kind)]
        if not self._kinds:
            advice = "Pass the account whose rows to read. Omit it for a kind with account=NO_ACCOUNT"
            raise InvalidRequestError("account", "selects none of the kinds", advice)

    def catch_up(self) -> SyncCounts:
        """Emit events for the rows that have changed without one."""
        return self._run(self._read_pages(), self._select_behind, Reason.BEHIND, Priority.BULK)

    def repair(self) -> SyncCounts:
        """Emit events that overwrite the records of all rows, except those that an operator has given up."""
        return self._run(self._read_pages(), self._select_for_repair, Reason.REPAIR, Priority.BULK)

    def repair_rows(self, ids: Iterable[Any]) -> SyncCounts:
        """Emit events that overwrite the records of the named rows."""
        return self._run(self._read_named_pages(ids), _select_named, Reason.REPAIR, None)

    def _covers(self, kind: Kind) -> bool:
        if self._source.account_context:
            # Outside its account's context, every row would look as if it were missing.
            return (kind.account is NO_ACCOUNT) == (self._account is None)
        if self._source.find_default_account(kind):
            raise InvalidRequestError(
                "kinds",
                f"there is a current account, but the Sync cannot tell which rows of {kind.name} are its own",
                "Give the Kind an account, or give the Sync an account_context",
            )
        return self._account is None or callable(kind.account)

    def _run(
        self,
        pages: Iterable[Sequence[Row]],
        select: Callable[[Store, Sequence[Row]], _Selection],
        reason: Reason,
        priority: Priority | None,
    ) -> SyncCounts:
        source, counts = self._source, SyncCounts()
        with source.enter_account(self._account):
            with source.orm.begin() as handle:
                Store(handle, source.destination).check_access()
            for page in pages:
                rows = [row for row in page if self._is_of_all_accounts or row.key.account == self._account]
                with source.orm.begin() as handle:
                    selection = select(Store(handle, source.destination), rows)
                # The digests tell a later change from the values that a matched record is to keep.
                events = [build_event(source, row, reason, row.digests) for row in selection.rows]
                emitted = emit_separately(source, events, priority)
                counts = SyncCounts(
                    checked=counts.checked + len(rows),
                    emitted=counts.emitted + emitted,
                    skipped=counts.skipped + selection.skipped + len(selection.rows) - emitted,
                )
                if self._progress:
                    self._progress(counts)
        return counts

    def _read_pages(self) -> Iterator[list[Row]]:
        for kind in self._kinds:
            yield from self._read_existing_rows(kind)
            yield from self._read_missing_rows(kind)

    def _read_existing_rows(self, kind: Kind) -> Iterator[list[Row]]:
        source, after = self._source, None
        while True:
            with source.orm.begin() as handle:
                ids = source.orm.list_ids(handle, kind, after, _PAGE_SIZE)
                rows = source.load(handle, kind, ids, self._account)
            if not ids:
                return
            yield list(rows.values())
            after = ids[-1]

    def _read_missing_rows(self, kind: Kind) -> Iterator[list[Row]]:
        """Yield the rows that have a state, but are not in the table."""
        source, after = self._source, None
        while True:
            with source.orm.begin() as handle:
                keys = Store(handle, source.destination).list_synced(kind.name, self._account, after, _PAGE_SIZE)
                existing = source.list_existing(handle, kind, [key.reference for key in keys])
            if not keys:
                return
            if missing := [Row(key) for key in keys if key.reference not in existing]:
                yield missing
            after = keys[-1]

    def _read_named_pages(self, ids: Iterable[Any]) -> Iterator[list[Row]]:
        source, [kind] = self._source, self._kinds
        references = source.parse_references(kind, ids)
        for start in range(0, len(references), _PAGE_SIZE):
            page = references[start : start + _PAGE_SIZE]
            with source.orm.begin() as handle:
                rows = source.load(handle, kind, page, self._account)
            yield [rows.get(each) or Row(Key(kind.name, each, self._account)) for each in page]

    def _select_behind(self, store: Store, rows: Sequence[Row]) -> _Selection:
        selection = _Selection([row for row in rows if row.is_wanted and not is_valid_entity(row.key)])
        # Most rows are in step, which their stored states show without a lock or a look at their events.
        entries = store.read([row.key for row in rows])
        candidates = [
            row
            for row in rows
            if _may_be_behind(entries[row.key].state if row.key in entries else SyncState(), row)
            and is_valid_entity(row.key)
        ]
        statuses = store.read_statuses([row.key for row in candidates])
        doubtful_keys = []
        for row in candidates:
            if row.key not in entries and row.key not in statuses:
                selection.rows.append(row)
            elif not is_on_its_way(statuses.get(row.key)):
                doubtful_keys.append(row.key)
        states = {}
        for key, (row, state, _) in lock_snapshots(self._source, store, doubtful_keys).items():
            status = statuses.get(key)
            if row.key != key or not is_behind(state, row):
                states[key] = state
            elif is_given_up(state, row, is_dismissed=is_dismissed(status)):
                selection.skipped += 1
                # The decision must outlive the event, which retention deletes. A dead letter has no decision yet.
                if not is_dead_letter(status):
                    states[key] = give_up(state, row)
            else:
                states[key] = state
                selection.rows.append(row)
        store.save(states)
        return selection

    def _select_for_repair(self, store: Store, rows: Sequence[Row]) -> _Selection:
        entries = store.read([row.key for row in rows])
        rows = [row for row in rows if row.is_wanted or row.key in entries]
        keys = [row.key for row in rows if is_valid_entity(row.key)]
        states = {key: entries[key].state if key in entries else SyncState() for key in keys}
        statuses = store.read_statuses(keys)
        notes = store.read_notes({key: states[key].notes.sequence for key in keys if is_dismissed(statuses.get(key))})
        selection = _Selection([])
        for row in rows:
            status, state = statuses.get(row.key), apply_notes(states.get(row.key, SyncState()), notes[row.key])
            is_open = is_on_its_way(status) or is_dead_letter(status)
            if not is_open and is_given_up(state, row, is_dismissed=is_dismissed(status)):
                selection.skipped += 1
            elif row.exists or state.notes.is_deleted or state.record.id:
                selection.rows.append(row)
        return selection


def _select_named(store: Store, rows: Sequence[Row]) -> _Selection:
    """Select every row, and a missing one only if it once had an event."""
    entries = store.read([row.key for row in rows if not row.exists])
    for row in rows:
        if not row.exists and row.key not in entries:
            raise InvalidRequestError("ids", f"{str(row.key)[:100]} does not exist", "Check the key and the account")
    return _Selection(list(rows))


def _may_be_behind(state: SyncState, row: Row) -> bool:
    if not row.exists and not (state.record.id or state.attempt.creation_ends_at):
        return False
    return is_behind(state, row) or bool(state.record.id and not state.record.has_baseline)
