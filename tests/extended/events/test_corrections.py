"""What a destination is told about an event that follows a failed event of its entity."""

from __future__ import annotations

from uuid import UUID

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.events.outbox import EVENTS, MAX_FAILURES_EXAMINED
from outbox_mail.operations.messages.actions import SKIP, apply_action
from tests.support.event_worker import Worker, worker

__all__ = ["worker"]


def reject_and_skip(worker: Worker, event: UUID) -> None:
    rejection = ProviderError("event_refused", "line 2", error_class=ErrorClass.PERMANENT, reach=FailureScope.ONE)
    worker.deliver(event, rejection)
    skip(worker, event)


def skip(worker: Worker, event: UUID) -> None:
    apply_action(worker.connection, SKIP, worker.fetch(event)["id"], by="ada", reason="corrected", outbox=EVENTS)


def fail_without_a_call(worker: Worker) -> None:
    worker.connection.execute(
        f"""UPDATE {EVENTS.table} SET status = 'FAILED', failed_at = now(), error_code = 'cancelled', blocks = false,
            hold_id = NULL WHERE status = 'PENDING'"""
    )


def test_correction_of_a_rejected_event_may_be_a_duplicate(worker: Worker) -> None:
    reject_and_skip(worker, worker.emit())

    assert worker.deliver(worker.emit("order.changed")).may_be_duplicate is True


def test_rejection_does_not_affect_other_entities(worker: Worker) -> None:
    reject_and_skip(worker, worker.emit())

    assert worker.deliver(worker.emit(entity=("order", "2"))).may_be_duplicate is False


def test_rejection_does_not_affect_other_destinations(worker: Worker) -> None:
    reject_and_skip(worker, worker.emit())

    assert worker.deliver(worker.emit("invoice.issued")).may_be_duplicate is False


def test_accepted_correction_ends_the_doubt(worker: Worker) -> None:
    reject_and_skip(worker, worker.emit())
    worker.deliver(worker.emit("order.changed"))

    assert worker.deliver(worker.emit("order.paid")).may_be_duplicate is False


def test_acceptance_before_the_rejection_does_not_end_the_doubt(worker: Worker) -> None:
    worker.deliver(worker.emit(), "SO-1")
    reject_and_skip(worker, worker.emit("order.changed"))

    assert worker.deliver(worker.emit("order.changed")).may_be_duplicate is True


def test_event_that_failed_without_a_call_causes_no_doubt(worker: Worker) -> None:
    worker.emit()
    fail_without_a_call(worker)

    assert worker.deliver(worker.emit("order.changed")).may_be_duplicate is False


def test_rejection_counts_behind_any_number_of_unsent_events(worker: Worker) -> None:
    reject_and_skip(worker, worker.emit())
    for _ in range(MAX_FAILURES_EXAMINED):
        worker.emit("order.changed")
    fail_without_a_call(worker)

    assert worker.deliver(worker.emit("order.changed")).may_be_duplicate is True


def test_sequence_is_the_number_of_the_event_and_not_its_place_in_line(worker: Worker) -> None:
    worker.emit()
    fail_without_a_call(worker)
    correction = worker.emit("order.changed")
    worker.connection.execute(f"UPDATE {EVENTS.table} SET ordering_seq = 1 WHERE event_id = %s", [correction])

    assert worker.deliver(correction).sequence == 2
