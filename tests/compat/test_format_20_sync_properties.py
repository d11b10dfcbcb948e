"""With the sync recipe of 0.8.0, an ERP ends equal to the shop, whatever its habits and outages."""

import time
from pathlib import Path
from random import Random

import pytest

from tests.support.erp_habits import DEADLINE_SECONDS, HABITS, SEARCH_DELAY_SECONDS, start_shop
from tests.support.mock_apis.rest_erp import INCOMPLETE_NAME, MockRestErp
from tests.support.mock_apis.server import Request, Response
from tests.support.synced_shop import Shop, list_recipe_modules, open_shop

__all__ = ["open_shop"]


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


@pytest.mark.release
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("habit", [*HABITS, "all"])
def test_erp_ends_equal_to_the_shop(open_shop, format_20_release: Path, habit: str, seed: int) -> None:
    habits = list(HABITS) if habit == "all" else [habit]
    delay_seconds = SEARCH_DELAY_SECONDS if "lagging_search" in habits else 0
    modules = list_recipe_modules(format_20_release, search_delay_seconds=delay_seconds)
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
