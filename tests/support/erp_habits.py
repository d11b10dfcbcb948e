"""The habits of real ERPs that can break a sync, each with an everyday use of the shop that meets it."""

from collections.abc import Callable
from typing import NamedTuple

from tests.support.deployed_erp_shop import DeployedShop

SEARCH_DELAY_SECONDS = 2
DEADLINE_SECONDS = 5


def wait_for_record(shop: DeployedShop, table: str, reference: int) -> None:
    shop.deployment.wait_until(lambda: shop.erp.find(table, reference))


def pay_at_once(shop: DeployedShop) -> None:
    shop.save("order", 100, customer_id=7, lines=[(1, 1)])
    wait_for_record(shop, "orders", 100)
    shop.pay(100, 500)


def register_similar_customers(shop: DeployedShop) -> None:
    for id_ in (81, 18, 82, 8):
        shop.save("customer", id_, name=f"Customer {id_}")
        shop.wait_for()
    shop.save("order", 100, customer_id=8, lines=[(1, 1)])


def place_large_order(shop: DeployedShop) -> None:
    shop.add_shared_products(range(200, 320))
    sql = """INSERT INTO outbox_event_remote_ids (entity_type, entity_id, destination, remote_id, seq)
        VALUES ('product', %s, 'erp', %s, 0)"""
    for id_ in range(200, 320):
        shop.connection.execute(sql, [str(id_), str(shop.get_record("product", id_)["id"])])
    shop.save("order", 101, customer_id=7, lines=[(id_, 1) for id_ in range(200, 320)])


def edit_closed_records(shop: DeployedShop) -> None:
    shop.save("product", 1, archived=True)
    shop.pay(42, 500)
    shop.wait_for()
    shop.save("product", 1, name="Renamed")
    shop.pay(42, -200)


def order_lost_product(shop: DeployedShop) -> None:
    backup = shop.erp.back_up()
    shop.save("product", 30, name="Lost")
    shop.wait_for()
    shop.erp.restore(backup)
    shop.save("product", 31, name="Takes the lost product's id")
    shop.wait_for()
    shop.save("order", 102, customer_id=7, lines=[(30, 1)])
    shop.wait_for("order event_postponed", "product sync_record_gone")
    shop.sync.repair("product", [30])
    # An order that waits for a dead letter looks again only every 30 seconds.
    shop.connection.execute("UPDATE outbox_event_deliveries SET due_at = now() WHERE status = 'PENDING'")


class Habit(NamedTuple):
    attributes: dict[str, object]
    """The attributes of the mock ERP."""
    provoke: Callable[[DeployedShop], None]
    """An everyday use of the shop that meets the habit."""


HABITS = {
    "lagging_search": Habit({"search_delay_seconds": SEARCH_DELAY_SECONDS}, pay_at_once),
    "substring_filter": Habit({"matches_substrings": True, "page_size": 3}, register_similar_customers),
    "rate_limit": Habit({"requests_per_second": 15}, place_large_order),
    "read_only_records": Habit({"has_read_only_records": True}, edit_closed_records),
    "restore": Habit({}, order_lost_product),
}


def start_shop(shop: DeployedShop, habits: list[str]) -> None:
    # Idempotency keys would hide a failed lookup.
    shop.erp.remembers_keys = False
    for name in habits:
        vars(shop.erp).update(HABITS[name].attributes)
    shop.place_first_order()
    shop.start()
    shop.wait_for()
