"""``run_sync()`` finds an outbox that is not on the application's search path."""

from tests.support.separate_schema import database_url
from tests.support.sync_guide import GuideShop, guide_shop, list_outcomes

__all__ = ["database_url", "guide_shop"]


def test_events_are_delivered(guide_shop: GuideShop) -> None:
    guide_shop.place_first_order()

    assert list_outcomes(guide_shop.run()) == {"customer 7": "sent", "product 1": "sent", "order 42": "sent"}
