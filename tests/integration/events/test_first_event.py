"""Merging never removes the event that creates a record."""

import pytest

from outbox_mail import emit_many
from outbox_mail.events import DELETED, PostponeEvent
from outbox_mail.events.destinations.api.errors import classify_exception
from tests.support.correcting_shop import REJECTION, TRANSIENT, WHOLE_ORDER, shop, start
from tests.support.event_worker import ORDER

__all__ = ["shop", "start"]

CUSTOMER = ("customer", "7")
CHANGE = {"type": "order.changed", "data": {}, "entity": ORDER, "replaces": WHOLE_ORDER}


@pytest.mark.quick
def test_invalid_change_during_an_outage_stops_neither_the_customer_nor_the_order(shop):
    registered = shop.emit("customer.registered", CUSTOMER)
    placed = shop.emit("order.placed", requires=[CUSTOMER])
    changed = shop.emit("customer.changed", CUSTOMER, replaces=["customer.registered", "customer.changed"])

    def reject_phone_number():
        if shop.worker.received[-1].id == changed:
            raise REJECTION

    shop.drain(reject_phone_number)

    assert [shop.read(each, "status") for each in (registered, placed, changed)] == ["SENT", "SENT", "FAILED"]


@pytest.mark.parametrize("is_routed_together", [True, False])
def test_new_entity_gets_its_first_and_last_events(shop, is_routed_together):
    ids = emit_many(shop.connection, [CHANGE] * 100) if is_routed_together else [shop.correct() for _ in range(5)]

    assert shop.drain() == [ids[0], ids[-1]]
    assert not shop.has_routing_work()


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize(("remote_id", "requests"), [("SO-1", 1), (None, 1), (DELETED, 2)])
def test_first_event_is_merged_only_if_the_destination_has_the_entity(shop, remote_id, requests, has_history):
    shop.worker.deliver(shop.emit("order.placed"), remote_id)
    if not has_history:
        shop.worker.apply_retention(archive=False)

    emit_many(shop.connection, [CHANGE] * 3)

    assert len(shop.drain()) == requests


def test_correction_of_a_rejected_creation_is_the_new_first_event(shop):
    shop.reject()

    first, _, last = emit_many(shop.connection, [CHANGE] * 3)

    assert shop.drain() == [first, last]


def test_postponed_first_event_does_not_block_its_correction(shop):
    shop.reject(error=classify_exception("erp", PostponeEvent(30, "no such SKU yet"), str))

    assert [shop.correct()] == shop.drain()


def test_first_event_that_is_retried_is_replaced_only_after_a_rejection(shop):
    placed = shop.reject(error=TRANSIENT)
    corrected = shop.correct()
    assert shop.worker.deliver(corrected) is None

    assert shop.worker.deliver(placed, REJECTION)

    assert shop.drain() == [corrected]
