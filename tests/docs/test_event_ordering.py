"""The manual's corrections, merges and deletions behave as it describes, with the real router and worker."""

import re

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from outbox_mail import emit
from tests.support.correcting_shop import REJECTION, Shop, shop, start
from tests.support.guides import read_section

__all__ = ["shop", "start"]

ORDER, PRODUCT = ("order", 42), ("product", 1)


@pytest.mark.parametrize(
    ("page", "heading", "rejected", "correction"),
    [
        ("send-events", "Manage deliveries", "order.saved", "order.saved"),
        ("../reference/event-ordering", "Corrections with several event types", "order.placed", "order.changed"),
    ],
)
def test_correction_repairs_a_rejected_order(
    shop: Shop, database_url: str, page: str, heading: str, rejected: str, correction: str
) -> None:
    [snippet] = re.findall(r"```python\n(.*?)```", read_section(page, heading), re.DOTALL)
    shop.worker.deliver(shop.emit(rejected, ORDER), REJECTION)
    shop.emit("order.paid", ORDER)
    engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(database_url), poolclass=NullPool)

    exec(snippet, {"Session": sessionmaker(engine), "emit": emit})

    shop.drain()
    assert [event.type for event in shop.worker.received] == [rejected, correction, "order.paid"]
    assert shop.read(shop.worker.received[1].id, "has_related_entities")


def test_three_stock_levels_become_two_for_a_new_product_and_then_one(shop: Shop) -> None:
    def count_three_times() -> list:
        return [shop.emit("stock.counted", PRODUCT, replaces=["stock.counted"]) for _ in range(3)]

    first, _, last = count_three_times()
    assert shop.drain() == [first, last]

    *_, last = count_three_times()
    assert shop.drain() == [last]


def test_paid_order_arrives_before_its_product_is_deleted(shop: Shop) -> None:
    events = [
        shop.emit("product.created", PRODUCT),
        shop.emit("order.placed", ORDER, requires=[PRODUCT]),
        shop.emit("order.paid", ORDER),
        shop.emit("product.deleted", PRODUCT, replaces=["product.created"], after=[ORDER]),
    ]

    assert shop.drain() == events
