"""An invoice waits for an order whose customer was rejected. Every view of it names the customer, and the reason."""

import pytest

from tests.support.fixtures.console import _extend_page_budgets, browse
from tests.support.stored_sync import REJECTED_NAME, Shop, shop

__all__ = ["_extend_page_budgets", "browse", "shop"]

REASON = "The ERP needs a tax code"


@pytest.fixture
def event_id(shop: Shop) -> str:
    shop.deploy()
    shop.save("customer", "1", name=REJECTED_NAME)
    shop.save("order", "2", parent_id="1")
    shop.save("invoice", "3", parent_id="2")
    shop.deliver()
    return str(shop.get_status("invoice", "3").event_id)


@pytest.mark.quick
def test_status_names_the_rejected_row_first(shop: Shop, event_id: str) -> None:
    customer, order = shop.get_status("invoice", "3").waiting_for

    assert (customer.entity, customer.state) == (("customer", "1"), "failed")
    assert REASON in customer.error
    assert REASON in customer.error_detail
    assert (order.entity, order.state) == (("order", "2"), "blocked")


def test_events_show_names_it_to_the_support_role(shop: Shop, event_id: str) -> None:
    text = shop.run("events", "show", event_id, role="support").out
    [delivery] = shop.run("events", "show", event_id, "--json", role="support").json["deliveries"]

    assert "waits for customer:1 (through order:2)" in text
    assert REASON in text
    assert [(each["entity"], each["through"]) for each in delivery["waiting_for"]] == [
        ("customer:1", "order:2"),
        ("order:2", None),
    ]


def test_console_links_to_the_rejected_event(shop: Shop, event_id: str, browse) -> None:
    page = browse().get(f"/events/{event_id}").text

    assert f'events/{shop.get_status("customer", "1").event_id}">customer:1 (through order:2)' in page
    assert REASON in page
