"""With the guide's code, an ERP ends equal to the shop, whatever its habits and outages. With 0.7.0's, it does not."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from outbox_mail.events.stalled_deliveries import find_stalled_deliveries
from tests.compat.conftest import format_19_release
from tests.support.mock_apis.rest_erp import INCOMPLETE_NAME, MockRestErp
from tests.support.mock_apis.server import Request, Response
from tests.support.synced_shop import Shop, list_recipe_modules, list_released_modules, open_shop
from tests.support.tiers import defer_further_cases

__all__ = ["format_19_release", "open_shop"]

SEARCH_DELAY_SECONDS = 2
DEADLINE_SECONDS = 5


def wait_for_record(shop: Shop, table: str, reference: int) -> None:
    shop.deployment.wait_until(
        lambda: any(each.startswith(f"{table} {reference} ") for each in shop.describe_records())
    )


def pay_at_once(shop: Shop) -> None:
    shop.save("order", 100, customer_id=7, lines=[(1, 1)])
    wait_for_record(shop, "orders", 100)
    shop.save("order", 100, paid_cents=500)


def register_similar_customers(shop: Shop) -> None:
    for id_ in (81, 18, 82, 8):
        shop.save("customer", id_, name=f"Customer {id_}")
        shop.wait_for()
    shop.save("order", 100, customer_id=8, lines=[(1, 1)])


def place_large_order(shop: Shop) -> None:
    shop.add_shared_products(range(200, 320))
    shop.save("order", 101, customer_id=7, lines=[(id_, 1) for id_ in range(200, 320)])


def edit_closed_records(shop: Shop) -> None:
    shop.save("product", 1, archived=True)
    shop.save("order", 42, paid_cents=500)
    shop.wait_for()
    shop.save("product", 1, name="Renamed")
    shop.save("order", 42, paid_cents=300)


def order_lost_product(shop: Shop) -> None:
    backup = shop.erp.back_up()
    shop.save("product", 30, name="Lost")
    shop.wait_for()
    shop.erp.restore(backup)
    shop.save("product", 31, name="Takes the lost product's id")
    shop.wait_for()
    shop.save("order", 102, customer_id=7, lines=[(30, 1)])


class Habit(NamedTuple):
    attributes: dict[str, object]
    """The attributes of the mock ERP."""
    provoke: Callable[[Shop], None]
    """An everyday use of the shop that meets the habit."""


HABITS = {
    "lagging_search": Habit({"search_delay_seconds": SEARCH_DELAY_SECONDS}, pay_at_once),
    "substring_filter": Habit({"matches_substrings": True, "page_size": 3}, register_similar_customers),
    "rate_limit": Habit({"requests_per_second": 15}, place_large_order),
    "read_only_records": Habit({"has_read_only_records": True}, edit_closed_records),
    "restore": Habit({}, order_lost_product),
}


def start_shop(shop: Shop, habits: list[str]) -> None:
    # Idempotency keys would hide a failed lookup.
    shop.erp.remembers_keys = False
    for name in habits:
        vars(shop.erp).update(HABITS[name].attributes)
    shop.place_first_order()
    shop.start()
    shop.wait_for()


class History:
    """Edits the shop at random, with invalid rows, outages and lost responses."""

    def __init__(self, shop: Shop, seed: int) -> None:
        self._shop, self._random, self._faults = shop, Random(seed), Random(seed)
        self._names = {("customer", 7): "A name", ("product", 1): "A name"}
        self._lines: dict[int, list[tuple[int, int]]] = {}
        self._cancelled: set[int] = set()
        self._failure_rate = 0.0
        shop.erp.respond = self._respond

    def edit(self, steps: int) -> None:
        for step in range(steps):
            if step % 8 == 0:
                self._failure_rate = self._random.choice([0, 0.1, 1])
            if self._random.random() < 0.4:
                self._edit_named_row()
            else:
                self._edit_order()
            time.sleep(0.1)
        self._failure_rate = 0

    def correct(self) -> None:
        """Correct each invalid row. An order that is rejected only because of another row is not touched."""
        for id_, lines in self._lines.items():
            if not all(quantity for _, quantity in lines):
                self._shop.save("order", id_, lines=[(product, quantity or 1) for product, quantity in lines])
        for entity, name in self._names.items():
            if name in {"", INCOMPLETE_NAME}:
                self._shop.save(*entity, name="Corrected")

    def _edit_named_row(self) -> None:
        random = self._random
        entity = random.choice(["customer", "product"]), random.choice([71, 17, 11, 7, 1])
        self._names[entity] = random.choice(["", INCOMPLETE_NAME, *(f"Name {number}" for number in range(4))])
        self._shop.save(*entity, name=self._names[entity], archived=random.random() < 0.3)

    def _edit_order(self) -> None:
        random = self._random
        id_ = random.choice([51, 15, 55, 5])
        action = random.choice(["lines", "lines", "pay", "pay", "cancel"]) if id_ in self._lines else "lines"
        if id_ in self._cancelled:
            self._shop.save("order", id_, paid_cents=0)
        elif action == "cancel":
            self._cancelled.add(id_)
            self._shop.save("order", id_, status="cancelled")
        elif action == "pay":
            self._shop.save("order", id_, paid_cents=random.randrange(1, 1000))
        else:
            customer = random.choice([None, *(key for kind, key in self._names if kind == "customer")])
            products = [key for kind, key in self._names if kind == "product" and random.random() < 0.6]
            self._lines[id_] = [(product, random.randrange(6)) for product in products]
            self._shop.save("order", id_, customer_id=customer, lines=self._lines[id_])

    def _respond(self, request: Request) -> Response | None:
        is_faulty = self._faults.random() < self._failure_rate
        if is_faulty and self._failure_rate == 1:
            return Response(503)
        response = MockRestErp.respond(self._shop.erp, request)
        return None if is_faulty else response


@pytest.mark.parametrize("seed", defer_further_cases(range(4), keep=1))
@pytest.mark.parametrize("habit", [*HABITS, pytest.param("all", marks=pytest.mark.release)])
def test_erp_ends_equal_to_the_shop(open_shop, habit: str, seed: int) -> None:
    habits = list(HABITS) if habit == "all" else [habit]
    delay_seconds = SEARCH_DELAY_SECONDS if "lagging_search" in habits else 0
    modules = list_recipe_modules(search_delay_seconds=delay_seconds)
    shop = open_shop(modules, deadline_seconds=DEADLINE_SECONDS + delay_seconds)
    start_shop(shop, habits)
    for name in habits:
        HABITS[name].provoke(shop)
        shop.wait_for()
        assert shop.describe_records() == shop.describe_rows()

    history = History(shop, seed=10 * seed + len(habit))
    backup = shop.erp.back_up()
    history.edit(24)
    if "restore" in habits:
        shop.erp.restore(backup)
    history.edit(24)
    history.correct()
    if "restore" in habits:
        shop.sync_everything()  # The application does this every night.
    shop.wait_for()

    assert shop.describe_records() == shop.describe_rows()
    # Every operator action is recorded in the audit log, and so is the circuit breaker's work.
    assert shop.deployment.query("SELECT action FROM outbox_journal WHERE done_by <> 'system'") == []


@pytest.mark.parametrize("habit", HABITS)
def test_released_function_fails(open_shop, format_19_release: Path, connection, habit: str) -> None:
    shop = open_shop(list_released_modules(format_19_release), deadline_seconds=DEADLINE_SECONDS)
    start_shop(shop, [habit])

    HABITS[habit].provoke(shop)
    shop.deployment.wait_until(
        lambda: all("http_422" in each for each in shop.list_unsent()) or find_stalled_deliveries(connection, "erp")
    )

    assert shop.describe_records() != shop.describe_rows()
    stalled = [each.is_postponed for each in find_stalled_deliveries(connection, "erp")]
    assert stalled == {"rate_limit": [False], "restore": [True]}.get(habit, [])


def test_released_function_still_works_with_a_kind_erp(open_shop, format_19_release: Path) -> None:
    shop = open_shop(list_released_modules(format_19_release))
    start_shop(shop, [])

    for provoke in (
        register_similar_customers,
        pay_at_once,
        place_large_order,
        edit_closed_records,
        order_lost_product,
    ):
        provoke(shop)
        if provoke is order_lost_product:
            shop.sync_everything()
        shop.wait_for()
        assert shop.describe_records() == shop.describe_rows()
