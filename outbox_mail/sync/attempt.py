"""The worker's side of a sync: one attempt to bring one record in step with its row.

The delivery core sends a row's events one at a time, so attempts for one row do not overlap unless a call has outlived
its lease, or a batch has the row. Each step saves the state before the request that depends on it, so a crash at any
point is repeated safely. No database connection is held during a request.
"""

import traceback
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from uuid import uuid4

import httpx2

from outbox_mail.constants import POSTPONED_CODE
from outbox_mail.errors import (
    ErrorClass,
    EventRefusedError,
    FailureScope,
    PostponeEvent,
    ProviderError,
    build_setup_error,
)
from outbox_mail.events.destinations.api.event import ApiEvent
from outbox_mail.events.event import DeliveryDetails, SyncOutcome
from outbox_mail.events.remote_ids import DELETED
from outbox_mail.outbox.db.application_database import is_database_unavailable
from outbox_mail.outbox.quoted_text import build_redactor, iter_strings
from outbox_mail.sync import state as transitions
from outbox_mail.sync.api import Api, Record
from outbox_mail.sync.batch import Batch
from outbox_mail.sync.links import LinkResolver, retry_linking_rows
from outbox_mail.sync.notes import Note, Reason
from outbox_mail.sync.progress import (
    StateChange,
    Write,
    change_states,
    correct_late_writes,
    finish_writes,
    may_still_be_running,
)
from outbox_mail.sync.records import (
    build_doubt,
    build_rejection,
    fetch_known_record,
    get_only_record,
    get_reference,
    is_valid_id,
    search_records,
)
from outbox_mail.sync.rows import Key, Row, UnsupportedFieldError
from outbox_mail.sync.snapshots import Snapshot, lock_snapshots
from outbox_mail.sync.source import Source
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Store, StoreAccessError
from outbox_mail.text import make_printable

_REREAD_SECONDS: Final = 0.5
_MAX_DEADLINE_SECONDS: Final = 600
_LEASE_CHECK_SECONDS: Final = 3
_SUPERSEDED_REASON: Final = "The row's remote id changed during the attempt"


def deliver_event(source: Source, api_class: type[Api], event: ApiEvent, client: httpx2.Client) -> SyncOutcome:
    """Bring the record of the event's row in step, and return the outcome."""
    if event.delivery is None:
        raise EventRefusedError("A Sync cannot be previewed, because it stores what it has written. Use run_sync()")
    if event.delivery.destination != source.destination:
        message = f"{event.delivery.destination}: call names the Sync of {source.destination}. Give both the same name"
        raise build_setup_error("sync_misconfigured", message)
    kind_name, reference = event.entity
    if kind_name not in source.kinds or not event.type.startswith("sync."):
        message = f"The Sync of {source.destination} has no kind for {event.type}. Check its kinds and events"
        raise build_rejection("sync_unknown_event", message)
    key = Key(kind_name, reference, event.delivery.owner)
    with source.enter_account(key.account):
        try:
            return _Attempt(source, api_class(event, client), key, event.delivery).run()
        except StoreAccessError as error:
            raise build_setup_error("sync_misconfigured", f"{source.destination}: {error}") from None


class _Attempt:
    def __init__(self, source: Source, api: Api, key: Key, delivery: DeliveryDetails) -> None:
        self._source, self._api, self._key, self._delivery = source, api, key, delivery
        self._links = LinkResolver(source, api, key, delivery.url_hash)
        self._id = uuid4().hex
        self._deadline_seconds = min(api.event.remaining_seconds, _MAX_DEADLINE_SECONDS)
        self._has_used_api = False

    def run(self) -> SyncOutcome:
        has_batches = self._source.kinds[self._key.kind].batch_size > 1
        if has_batches and (served_id := self._find_served_id()):
            return SyncOutcome(served_id, is_already_served=True, has_led_batch=False)
        snapshot, has_led_batch = self._start(), False
        if has_batches and self._has_work(snapshot):
            self._check_row(snapshot)
            if Batch(self._source, self._api, self._key, self._delivery, self._deadline_seconds).run(snapshot):
                self._has_used_api = has_led_batch = True
                snapshot = self._start()
        record_id = snapshot.state.record_id
        if self._has_work(snapshot):
            self._has_used_api = True
            self._check_row(snapshot)
            record_id = self._write(snapshot)
        if record_id is None and snapshot.entry.stored.remote_id is not None:
            record_id = DELETED
        return SyncOutcome(record_id, is_already_served=not self._has_used_api, has_led_batch=has_led_batch)

    def _find_served_id(self) -> str | None:
        """Return the record's id if a batch has written this event's changes. This reads no row, and writes nothing."""
        with self._source.orm.begin() as handle:
            entry = Store(handle, self._source.destination).read([self._key]).get(self._key)
        if entry is None or self._is_repair():
            return None
        return entry.state.record_id if entry.state.served_sequence >= self._api.event.sequence else None

    def _has_work(self, snapshot: Snapshot) -> bool:
        return snapshot.state.attempt_id == self._id

    def _start(self) -> Snapshot:
        """Read the row and apply its notes. If there is anything to do, the returned state has this attempt's id."""
        with self._source.orm.begin() as handle:
            store = Store(handle, self._source.destination)
            snapshot = self._lock_snapshot(store)
            row, state, _ = snapshot
            # The note of a cancelled repair may have been passed over, so a requeued one must not rely on it.
            if self._is_repair():
                state = transitions.apply_note(state, Note(Reason.REPAIR))
            rejection = transitions.find_rejection(state, row)
            if transitions.is_behind(state, row) or row.key != self._key:
                state = transitions.start_attempt(state, row, self._id, self._source.list_link_names(row))
            else:
                state = transitions.end_attempt(state)
            store.save({self._key: state})
        if rejection is not None:
            raise self._mark_if_served(_build_batch_rejection(row, rejection))
        return snapshot._replace(state=state)

    def _lock_snapshot(self, store: Store) -> Snapshot:
        """Return the row's snapshot, or raise the reason why the event must wait."""
        # Forgetting resets the state that this transaction saves, so the later steps notice it without this lock.
        if self._key.account and not store.lock_account(self._key.account, self._delivery.ids_forgotten_at):
            raise PostponeEvent(_REREAD_SECONDS, "The account is being connected again")
        snapshot = lock_snapshots(self._source, store, [self._key]).get(self._key)
        if snapshot is None:
            raise PostponeEvent(_REREAD_SECONDS, "The row changed while it was being read")
        lease_seconds = (snapshot.state.lease_ends_at or 0) - snapshot.entry.read_at
        if lease_seconds > 0:
            raise self._mark_if_served(_build_lease_wait(min(lease_seconds, _LEASE_CHECK_SECONDS)))
        return snapshot

    def _is_repair(self) -> bool:
        return self._delivery.is_replay or Note.from_data(self._api.event.data).reason is Reason.REPAIR

    def _mark_if_served(self, error: ProviderError) -> ProviderError:
        error.is_already_served = not self._has_used_api
        return error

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
            retry_linking_rows(self._source, [self._key])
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
            state, lambda _, each, now: transitions.start_creation(each, fields, now + longest_seconds)
        )
        try:
            record_id = self._api.create(self._key.kind, {"reference": self._key.reference, **fields})
        except Exception as error:
            # Even a rejected creation may have left a record, if it takes several requests.
            seconds = self._deadline_seconds if may_still_be_running(error) else 0
            change_states(
                self._source, {self._key: state}, lambda _, each, now: replace(each, creation_ends_at=now + seconds)
            )
            raise
        if not is_valid_id(record_id):
            raise build_rejection("sync_invalid_record", "create() must return the id of the new record")
        return state, str(record_id)

    def _update(
        self, state: SyncState, record: Record, fields: Record, digests: Mapping[str, str]
    ) -> tuple[SyncState, str]:
        record_id, reference = str(record["id"]), get_reference(record, "fetch")
        state = self._prepare_write(
            state, lambda _, each, _now: transitions.start_update(each, record_id, reference, digests)
        )
        if changes := {name: value for name, value in fields.items() if name not in record or record[name] != value}:
            try:
                self._api.update(self._key.kind, record, changes)
            except Exception:
                correct_late_writes(self._source, {self._key: Write(state, record_id, digests)})
                raise
        return state, record_id

    def _may_release_others(self, names: Sequence[str]) -> bool:
        volatile = self._source.kinds[self._key.kind].volatile
        return any(name not in volatile for name in names)

    def _prepare_write(self, expected: SyncState, change: StateChange) -> SyncState:
        state = change_states(self._source, {self._key: expected}, change).get(self._key)
        if state is None:
            raise PostponeEvent(_REREAD_SECONDS, _SUPERSEDED_REASON)
        return state

    def _finish(self, expected: SyncState, record_id: str | None, written: Mapping[str, str]) -> None:
        if not finish_writes(self._source, {self._key: Write(expected, record_id, written)}):
            raise PostponeEvent(_REREAD_SECONDS, _SUPERSEDED_REASON)


def _build_lease_wait(seconds: float) -> ProviderError:
    return ProviderError(
        POSTPONED_CODE,
        "The event waits for the result of the batch that has its row",
        error_class=ErrorClass.UNAVAILABLE,
        retry_after_seconds=seconds,
        reach=FailureScope.ONE,
    )


def _build_batch_rejection(row: Row, reason: str) -> ProviderError:
    """Return the error for a row that the API has rejected in a batch. Its own call has sent nothing to mask."""
    error = build_rejection("event_refused", make_printable(reason) or f"The API has rejected {row.key}")
    error.mask_sent_values = build_redactor(list(iter_strings(dict(row.fields), with_keys=False)), row.key[:2])
    return error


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
