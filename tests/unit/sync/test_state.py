"""The pure decisions of a sync."""

import json
from dataclasses import replace

import pytest

from outbox_mail.sync.notes import EmittedNote, Note, Reason
from outbox_mail.sync.rows import Key, Row
from outbox_mail.sync.state import (
    StoredId,
    SyncState,
    adopt_stored_id,
    apply_notes,
    assume_baseline,
    choose_names,
    finish_attempt,
    is_behind,
    start_update,
)

DIGESTS = {"name": "a", "phone": "1"}
ROW = Row(Key("customer", "7", None), "f", exists=True, is_wanted=True, fields=DIGESTS, digests=DIGESTS)
IN_STEP = SyncState(record_id="901", stored_id="901", digests=DIGESTS, has_baseline=True, sequence=1)


def build_notes(*notes: tuple[str, Reason, dict[str, str]]) -> list[EmittedNote]:
    """Return the notes that follow ``IN_STEP``, each given as its transaction, reason and digests."""
    return [
        EmittedNote(Note(reason, digests=digests), sequence, transaction, is_dismissed=False)
        for sequence, (transaction, reason, digests) in enumerate(notes, start=2)
    ]


def test_state_survives_storage_and_ignores_the_keys_of_a_later_release() -> None:
    state = replace(IN_STEP, record_reference="", digests={"name": None})

    assert SyncState.from_json(json.loads(json.dumps(state.to_json())) | {"later": 1}) == state


@pytest.mark.parametrize(("second_transaction", "names"), [("first", []), ("second", ["name"])])
def test_undone_change_counts_only_if_it_was_committed(second_transaction: str, names: list[str]) -> None:
    notes = build_notes(("first", Reason.SAVED, {"name": "b"}), (second_transaction, Reason.SAVED, {"name": "a"}))

    assert choose_names(apply_notes(IN_STEP, notes), ROW, "901") == names


def test_note_is_applied_once() -> None:
    notes = build_notes(("first", Reason.REPAIR, {}))

    assert not is_behind(apply_notes(replace(IN_STEP, sequence=2), notes), ROW)


@pytest.mark.parametrize(
    ("reason", "digests", "names"),
    [
        (Reason.SAVED, {"name": "a"}, []),
        (Reason.SAVED, {"name": "b"}, ["name"]),
        (Reason.RECEIVED, {"name": "b"}, ["name"]),
        (Reason.REPAIR, {}, ["name", "phone"]),
    ],
)
def test_note_during_a_write_takes_effect_after_it(reason: Reason, digests: dict[str, str], names: list[str]) -> None:
    writing = start_update(replace(IN_STEP, digests={**IN_STEP.digests, "name": "z"}), "901", "7", {"name": "a"})

    state = finish_attempt(writing, "901", {"name": "a"}, build_notes(("first", reason, digests)))

    assert choose_names(state, ROW, "901") == names


def test_baseline_does_not_absorb_a_reported_change() -> None:
    state = apply_notes(SyncState(record_id="901"), build_notes(("first", Reason.SAVED, {"name": "a"})))

    assert choose_names(assume_baseline(state, ROW), ROW, "901") == ["name"]


def test_another_record_receives_every_field() -> None:
    assert choose_names(IN_STEP, ROW, "902") == ["name", "phone"]


def test_id_that_an_operator_sets_is_chosen() -> None:
    state = adopt_stored_id(IN_STEP, StoredId("902", revision=1, is_stale=False, url_hash=None))

    assert (state.record_id, state.is_chosen, state.digests) == ("902", True, DIGESTS)


def test_forgotten_id_resets_the_state() -> None:
    state = adopt_stored_id(IN_STEP, StoredId(None, revision=1, is_stale=False, url_hash=None))

    assert state == SyncState(sequence=1, stored_revision=1)


def test_new_id_is_kept_until_the_core_has_stored_it() -> None:
    state = replace(IN_STEP, stored_id=None)

    assert adopt_stored_id(state, StoredId(None, revision=0, is_stale=False, url_hash=None)) == state
