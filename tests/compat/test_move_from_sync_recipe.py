"""An application moves from the sync recipe of 0.8.0 to a ``Sync``, without a duplicate or an overwritten record."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
from sqlalchemy.orm import sessionmaker

from outbox_mail.sync import SyncCounts
from tests.support.erp_shop import KINDS, Customer, format_destination
from tests.support.local_erp_shop import MODULE, LocalShop, shop
from tests.support.synced_shop import list_recipe_modules, write_modules

__all__ = ["shop"]

MODELS = f"""
from {MODULE} import Session, engine
from tests.support.erp_shop import Customer, Line, Order, Product
"""


@pytest.fixture(autouse=True)
def recipe(shop: LocalShop, format_20_release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run the recipe until the ERP has a paid order, which its users then ship."""
    (package := tmp_path / "synced_shop").mkdir()
    write_modules(package, __init__="", models=MODELS, **list_recipe_modules(format_20_release))
    monkeypatch.syspath_prepend(tmp_path)
    shop.calls.Session, shop.calls.engine = shop.sessions, shop.engine
    import_module("synced_shop.listeners")
    shop.start_worker(format_destination("erp", shop.erp, "synced_shop.erp:send", "*.sync"))
    shop.place_first_order()
    shop.save("order", 42, paid_cents=500)
    shop.pay(42, 500)
    assert shop.deliver() == []
    shop.edit_record("order", 42, status="shipped")
    shop.erp.requests.clear()
    yield
    for name in [name for name in sys.modules if name.startswith("synced_shop")]:
        del sys.modules[name]


def move(shop: LocalShop) -> SyncCounts:
    """Replace the recipe and its listeners, and run ``catch_up()``."""
    shop.route()
    shop.sessions = sessionmaker(shop.engine)
    # The recipe has invoiced the first payment, without a reference.
    payments = replace(KINDS["payment"], when=lambda payment: payment.id > 1)
    # Like the recipe's, these mappings compare only what the ERP has.
    products = replace(KINDS["product"], fields=lambda row: {"name": row.name, "archived": row.archived})
    customers = replace(KINDS["customer"], fields=products.fields)
    destinations = format_destination("erp", shop.erp, f"{MODULE}:erp", "*.sync")
    shop.deploy(payments, products, customers, destinations=destinations)
    return shop.sync.catch_up()


@pytest.mark.parametrize("has_events", [True, False])
def test_move_makes_no_request_and_later_changes_follow(shop: LocalShop, has_events: bool) -> None:
    if not has_events:
        shop.apply_retention()

    assert move(shop) == SyncCounts(checked=4)
    assert shop.deliver() == []
    assert shop.erp.requests == []

    shop.save("order", 42, note="Ring twice")
    shop.pay(42, 300)
    shop.connection.execute("UPDATE shop_customer SET name = 'Ada'")
    assert shop.sync.catch_up().emitted == 1
    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"note": "Ring twice"}, {"name": "Ada"}]
    assert [each["cents"] for each in shop.erp.tables["invoices"].values()] == [500, 300]


def test_pending_events_of_the_recipe_arrive_and_touch_only_their_own_records(shop: LocalShop) -> None:
    shop.erp.lose_response("POST", "customers")
    shop.save("customer", 8)
    shop.attempt_each()
    shop.save("customer", 7, name="Ada")
    shop.save("order", 43, customer_id=8, lines=[(1, 1)])

    assert move(shop).emitted == 0
    shop.save("order", 43, note="Ring twice")

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"name": "Ada"}]
    assert shop.get_record("order", 42)["status"] == "shipped"
    assert shop.get_record("order", 43)["customer"] == shop.get_record("customer", 8)["id"]
    assert shop.get_record("order", 43)["note"] == "Ring twice"


def test_dead_letter_of_the_recipe_is_requeued_after_its_correction(shop: LocalShop) -> None:
    shop.save("customer", 7, name="")
    assert shop.deliver() == ["customer http_422"]
    event_id = shop.get_status("customer", 7).event_id
    move(shop)

    with shop.sessions.begin() as session:
        session.get(Customer, 7).name = "Ada"
    assert "customer http_422" in shop.deliver()
    shop.run("requeue", event_id, "--reason", "corrected")

    assert shop.deliver() == []
    assert shop.get_record("customer", 7)["name"] == "Ada"
