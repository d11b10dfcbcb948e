"""The worker's side of a sync: one attempt to bring one record in step with its row.

The delivery core sends a row's events one at a time, so attempts for one row do not overlap unless a call has outlived
its lease. Each step saves the state before the request that depends on it, so a crash at any point is repeated safely.
No database connection is held during a request.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from uuid import UUID, uuid4

import httpx

from outbox_mail.errors import (
    ConfigurationError,
    EventRefusedError,
    PostponeEvent,
    ProviderError,
    RetryLater,
    SessionExpiredError,
    build_setup_error,
)
from outbox_mail.events.destinations.api.event import ApiEvent
from outbox_mail.events.event import DeliveryDetails
from outbox_mail.events.remote_ids import DELETED
from outbox_mail.outbox.db.application_database import is_database_unavailable
from outbox_mail.sync import state as transitions
from outbox_mail.sync.api import Api, Record
from outbox_mail.sync.emission import SyncEvent, emit_separately
from outbox_mail.sync.links import LinkResolver, retry_linking_rows
from outbox_mail.sync.notes import Note, Reason
from outbox_mail.sync.records import (
    build_doubt,
    build_rejection,
    fetch_known_record,
    get_only_record,
    get_reference,
    search_records,
)
from outbox_mail.sync.rows import Key, UnsupportedFieldError
from outbox_mail.sync.snapshots import Snapshot, lock_snapshots
from outbox_mail.sync.source import Source
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Store

_REREAD_SECONDS: Final = 0.5
_MAX_DEADLINE_SECONDS: Final = 600
_GATEWAY_STATUSES: Final = frozenset({408, 502, 503, 504})
"""The statuses with which a proxy may answer while the API is still processing the request."""


def deliver_event(source: Source, api_class: type[Api], event: ApiEvent, client: httpx.Client) -> str | None:
    """Bring the record of the event's row in step, and return the remote id to store."""
    if event.delivery is None:
        raise EventRefusedError("A Sync cannot be previewed, because it stores what it has written. Use run_sync()")
    if event.delivery.destination != source.destination:
        message = f"{event.delivery.destination}: call names the Sync of {source.destination}. Give both the same name"
        raise build_setup_error("sync_misconfigured", message)
    kind_name, reference = event.entity
    # Legacy: the recipe in the manual of 0.8.0 emitted this type. Its events overwrite whatever differs, as they did.
    is_recipe_event = event.type == f"{kind_name}.sync"
    if kind_name not in source.kinds or not (is_recipe_event or event.type.startswith("sync.")):
        message = f"The Sync of {source.destination} has no kind for {event.type}. Check its kinds and events"
        raise build_rejection("sync_unknown_event", message)
    key = Key(kind_name, reference, event.delivery.owner)
    with source.enter_account(key.account):
        attempt = _Attempt(source, api_class(event, client), key, event.delivery)
        # The note of a cancelled repair may have been passed over, so a requeued one must not rely on it.
        is_repair = not is_recipe_event and Note.from_data(event.data).reason is Reason.REPAIR
        return attempt.run(overwrites=is_repair or is_recipe_event or event.delivery.is_replay)


class _Attempt:
    def __init__(self, source: Source, api: Api, key: Key, delivery: DeliveryDetails) -> None:
        self._source, self._api, self._key, self._delivery = source, api, key, delivery
        self._links = LinkResolver(source, api, key, delivery.url_hash)
        self._id = uuid4().hex
        self._deadline_seconds = min(api.event.remaining_seconds, _MAX_DEADLINE_SECONDS)

    def run(self, *, overwrites: bool) -> str | None:
        snapshot = self._start(overwrites=overwrites)
        record_id = snapshot.state.record_id
        if snapshot.state.attempt_id == self._id:
            self._check_row(snapshot)
            record_id = self._write(snapshot)
        if record_id is None and snapshot.entry.stored.remote_id is not None:
            return DELETED
        return record_id

    def _start(self, *, overwrites: bool) -> Snapshot:
        """Read the row and apply its notes. If there is anything to do, the returned state has this attempt's id."""
        with self._source.orm.begin() as handle:
            store = Store(handle, self._source.destination)
            try:
                store.check_access()
            except ConfigurationError as error:
                raise build_setup_error("sync_misconfigured", f"{self._source.destination}: {error}") from None
            # Forgetting deletes the state that is saved here, so the later steps notice it without this lock.
            if self._key.account and not store.lock_account(self._key.account, self._delivery.ids_forgotten_at):
                raise PostponeEvent(_REREAD_SECONDS, "The account is being connected again")
            snapshot = lock_snapshots(self._source, store, [self._key]).get(self._key)
            if snapshot is None:
                raise PostponeEvent(_REREAD_SECONDS, "The row changed while it was being read")
            row, state, _ = snapshot
            if overwrites:
                state = transitions.apply_note(state, Note(Reason.REPAIR))
            if transitions.is_behind(state, row) or row.key != self._key:
                keys = [self._source.get_link_key(link, self._key.account) for link in row.list_links(row.fields)]
                state = transitions.start_attempt(state, row, self._id, [key.entity for key in keys])
            else:
                state = transitions.end_attempt(state)
            store.save({self._key: state})
        return snapshot._replace(state=state)

    def _check_row(self, snapshot: Snapshot) -> None:
        """Raise the reason why the row cannot be synced, if there is one."""
        row, key = snapshot.row, self._key
        if row.error:
            raise row.error if is_database_unavailable(row.error) else _build_mapping_error(key, row.error)
        if row.key != key:
            if self._source.kinds[key.kind].account is None:
                advice = "Give its Kind an account, or give the Sync an account_context"
                message = f"{key} was saved for an account, but workers cannot tell whose it is. {advice}"
            else:
                message = f"{key} now belongs to another account. Discard this event"
            raise build_rejection("sync_wrong_account", message)
        if not row.exists and not snapshot.state.is_deleted:
            raise build_rejection(
                "sync_row_not_found",
                f"The worker cannot find {key}, and no transaction has reported its deletion, so its record is kept. "
                "If the row was deleted, call deleted() for it. Otherwise, check which rows the workers can read",
            )

    def _write(self, snapshot: Snapshot) -> str | None:
        """Create, update or delete the record, and return its id if it still exists."""
        row, state, _ = snapshot
        self._links.wait_for(row.list_links(transitions.choose_names(state, row, state.record_id)))
        record = self._find_record(snapshot)
        if not row.exists or (record is None and not row.is_wanted):
            if record is not None:
                self._api.delete(self._key.kind, record)
            self._finish(state, None, {})
            return None
        names = transitions.choose_names(state, row, None if record is None else str(record["id"]))
        fields = row.resolve_fields(names, self._links.resolve(row.list_links(names)))
        digests = {name: row.digests[name] for name in names}
        if record is None:
            state, record_id = self._create(state, fields)
        else:
            state, record_id = self._update(state, record, fields, digests)
        # This precedes the last step, because an attempt that ends here is repeated.
        if record_id != snapshot.state.record_id or self._may_release_others(names):
            retry_linking_rows(self._source, self._key)
        self._finish(state, record_id, digests)
        return record_id

    def _find_record(self, snapshot: Snapshot) -> Record | None:
        """Return the row's record, or None if it is safe to create one."""
        key, state = self._key, snapshot.state
        if transitions.needs_confirmation(state, snapshot.entry.stored, key.reference):
            raise build_doubt(key)
        if record := fetch_known_record(self._api, key, state):
            return record
        found = get_only_record(key, search_records(self._api, key.kind, [key.reference])[key.reference])
        # A search may return outdated fields, or a record that is gone.
        if found and (record := fetch_known_record(self._api, key, SyncState(record_id=str(found["id"])))):
            return record
        if state.began_remotely and snapshot.row.exists and not (state.record_id or state.must_overwrite):
            raise build_rejection(
                "sync_record_not_linked",
                f"{key} was first saved inside receiving(), but no record has its reference. Call link() for it. "
                "If it has no record, call repair() for it",
            )
        if state.creation_ends_at:
            seconds = state.creation_ends_at + self._api.search_delay_seconds - snapshot.entry.read_at
            if seconds > 0:
                raise PostponeEvent(seconds, "An earlier attempt may have created a record that no search shows yet")
        return None

    def _create(self, state: SyncState, fields: Record) -> tuple[SyncState, str]:
        # If the worker dies, its request may be sent as late as the deadline, and then take as long again.
        longest_seconds = 2 * self._deadline_seconds
        state = self._prepare_write(
            state, lambda each, now: transitions.start_creation(each, fields, now + longest_seconds)
        )
        try:
            record_id = self._api.create(self._key.kind, {"reference": self._key.reference, **fields})
        except Exception as error:
            # Even a rejected creation may have left a record, if it takes several requests.
            seconds = self._deadline_seconds if _may_still_be_running(error) else 0
            self._change_state(state, lambda each, now: replace(each, creation_ends_at=now + seconds))
            raise
        if isinstance(record_id, bool) or not isinstance(record_id, str | int | UUID) or record_id == "":
            raise build_rejection("sync_invalid_record", "create() must return the id of the new record")
        return state, str(record_id)

    def _update(
        self, state: SyncState, record: Record, fields: Record, digests: Mapping[str, str]
    ) -> tuple[SyncState, str]:
        record_id, reference = str(record["id"]), get_reference(record, "fetch")
        state = self._prepare_write(
            state, lambda each, _: transitions.start_update(each, record_id, reference, digests)
        )
        if changes := {name: value for name, value in fields.items() if name not in record or record[name] != value}:
            try:
                self._api.update(self._key.kind, record, changes)
            except Exception:
                self._correct_late_write(state, digests)
                raise
        return state, record_id

    def _may_release_others(self, names: Sequence[str]) -> bool:
        volatile = self._source.kinds[self._key.kind].volatile
        return any(name not in volatile for name in names)

    def _prepare_write(self, expected: SyncState, change: Callable[[SyncState, float], SyncState]) -> SyncState:
        state = self._change_state(expected, change)
        if state is None:
            raise PostponeEvent(_REREAD_SECONDS, "The row's remote id changed during the attempt")
        return state

    def _change_state(self, expected: SyncState, change: Callable[[SyncState, float], SyncState]) -> SyncState | None:
        """Apply a change, given the database's time. Return None if the state is no longer this attempt's."""
        with self._source.orm.begin() as handle:
            store = Store(handle, self._source.destination)
            entry = store.lock([self._key]).get(self._key)
            if entry is None or not _is_same_attempt(entry.state, expected):
                return None
            state = change(entry.state, entry.read_at)
            store.save({self._key: state})
        return state

    def _finish(self, expected: SyncState, record_id: str | None, written: Mapping[str, str]) -> None:
        """Store what was written, unless the state is no longer this attempt's."""
        with self._source.orm.begin() as handle:
            store = Store(handle, self._source.destination)
            entry = store.lock([self._key]).get(self._key)
            if entry is not None and _is_same_attempt(entry.state, expected):
                later = store.read_notes({self._key: entry.state.sequence + 1})[self._key]
                store.save({self._key: transitions.finish_attempt(entry.state, record_id, written, later)})
                return
        self._correct_late_write(expected, written)
        raise PostponeEvent(_REREAD_SECONDS, "The row's remote id changed during the attempt")

    def _correct_late_write(self, expected: SyncState, written: Mapping[str, str]) -> None:
        """Have the fields written again if another attempt has started, because this one may have overwritten it."""
        with self._source.orm.begin() as handle:
            entry = Store(handle, self._source.destination).read([self._key]).get(self._key)
        if written and entry and entry.state.record_id and not _is_same_attempt(entry.state, expected):
            emit_separately(self._source, [SyncEvent(self._key, Note(Reason.SAVED, digests=written))])


def _is_same_attempt(state: SyncState, expected: SyncState) -> bool:
    """Return whether no other attempt has started, and nobody has chosen another record."""
    return (state.attempt_id, state.record_id) == (expected.attempt_id, expected.record_id)


def _may_still_be_running(error: Exception) -> bool:
    """Return whether the API may still be processing the request that raised ``error``."""
    if isinstance(error, httpx.HTTPStatusError):
        return error.response.status_code in _GATEWAY_STATUSES
    is_answered = isinstance(error, EventRefusedError | PostponeEvent | RetryLater | SessionExpiredError)
    return not (is_answered or isinstance(error, httpx.ConnectError | httpx.ConnectTimeout))


def _build_mapping_error(key: Key, cause: Exception) -> ProviderError:
    """Return the error for an exception of a kind's function. Only its note, which is private, may quote the row."""
    if isinstance(cause, UnsupportedFieldError):
        error = build_rejection("sync_mapping_failed", f"{key} cannot be mapped. {cause}")
    else:
        frames = [each for each in traceback.extract_tb(cause.__traceback__) if not _is_our_file(each.filename)]
        place = f" in {Path(frames[0].filename).name}, line {frames[0].lineno}" if frames else ""
        error = build_rejection("sync_mapping_failed", f"The mapping of {key} raised {type(cause).__name__}{place}")
        error.add_note(str(cause).strip().partition("\n")[0][:500])
    error.__cause__ = cause
    return error


def _is_our_file(filename: str) -> bool:
    return Path(filename).parent == Path(__file__).parent
