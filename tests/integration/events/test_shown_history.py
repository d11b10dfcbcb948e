"""``events show`` lists replaced remote ids, and errors that quote the event's data."""

import pytest

from outbox_mail.errors import ErrorClass
from outbox_mail.operations.privacy.erase_events import erase_entity_events
from tests.support.event_worker import ORDER, PRODUCT_REJECTION, Worker, reject_product, worker

__all__ = ["worker"]


def test_replaced_id_is_shown_until_it_is_erased(worker: Worker) -> None:
    placed, changed, paid = worker.emit(), worker.emit("order.changed"), worker.emit("order.paid")
    worker.deliver(placed, "SO-1")
    worker.deliver(changed, "SO-1")
    worker.deliver(paid, "INV-9")

    assert "replaced" not in worker.run("show", str(placed)).out
    assert "replaced" not in worker.run("show", str(changed)).out
    assert "Call 1 replaced the remote id SO-1 with INV-9." in worker.run("show", str(paid)).out
    assert worker.deliver(worker.emit("order.cancelled")).remote_id == "INV-9"

    erase_entity_events(worker.connection, ORDER)
    assert "SO-1" not in worker.run("show", str(paid), "--json").out


def test_id_that_was_not_stored_is_not_shown_as_a_replacement(worker: Worker) -> None:
    def answer_after_an_operator_changed_the_id() -> str:
        worker.connection.execute("UPDATE outbox_event_remote_ids SET remote_id = 'SO-2', revision = revision + 1")
        return "INV-9"

    worker.deliver(worker.emit(), "SO-1")
    worker.deliver(paid := worker.emit("order.paid"), answer_after_an_operator_changed_the_id)

    assert worker.fetch(paid)["remote_id"] == "SO-2"
    assert worker.fetch(paid)["history"][0]["replaced_remote_id"] is None


@pytest.mark.parametrize("error_class", [ErrorClass.PERMANENT, ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE])
def test_error_is_masked_only_for_a_role_that_may_not_read_the_history(worker: Worker, error_class: ErrorClass) -> None:
    event = reject_product(worker, error_class)

    for_console = worker.run("show", str(event), "--json").out
    assert PRODUCT_REJECTION in for_console
    assert "***" not in for_console
    for_support = worker.run("show", str(event), "--json", role="support").out
    assert "no product with the code ***" in for_support
    assert "AB-12" not in for_support


def test_error_of_a_skipped_event_is_readable(worker: Worker) -> None:
    event = reject_product(worker, ErrorClass.PERMANENT)
    assert worker.run("skip", str(worker.fetch(event)["id"]), "--reason", "entered by hand").code == 0

    shown = worker.run("show", str(event), "--json").out
    assert PRODUCT_REJECTION in shown
    assert "***" not in shown
