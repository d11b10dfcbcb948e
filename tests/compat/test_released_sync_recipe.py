"""The sync recipe of 0.7.0 still works, but fails under each habit that the recipe of 0.8.0 survives."""

from pathlib import Path

import pytest

from outbox_mail.events.stalled_deliveries import find_stalled_deliveries
from tests.support.erp_habits import DEADLINE_SECONDS, HABITS, start_shop
from tests.support.synced_shop import list_released_modules, open_shop

__all__ = ["open_shop"]


@pytest.mark.release
@pytest.mark.parametrize("habit", HABITS)
def test_released_function_fails(open_shop, format_19_release: Path, connection, habit: str) -> None:
    shop = open_shop(list_released_modules(format_19_release), deadline_seconds=DEADLINE_SECONDS)
    start_shop(shop, [habit])

    stalled = []

    def has_ended() -> bool:
        stalled[:] = [each.is_postponed for each in find_stalled_deliveries(connection, "erp")]
        return bool(stalled) or all("http_422" in each for each in shop.list_unsent())

    HABITS[habit].provoke(shop)
    shop.deployment.wait_until(has_ended)

    assert shop.describe_records() != shop.describe_rows()
    assert stalled == {"rate_limit": [False], "restore": [True]}.get(habit, [])


def test_released_function_still_works_with_a_kind_erp(open_shop, format_19_release: Path) -> None:
    shop = open_shop(list_released_modules(format_19_release))
    start_shop(shop, [])

    for name, habit in HABITS.items():
        habit.provoke(shop)
        if name == "restore":
            shop.sync_everything()
        shop.wait_for()
        assert shop.describe_records() == shop.describe_rows()
