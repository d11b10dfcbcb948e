"""A pytest plug-in whose ``--tier`` option selects the tests of one tier.

A test's ``quick``, ``slow`` or ``release`` marker names its tier. If it has several, the latest tier applies. Without a
marker, a test in ``tests/unit`` is quick and any other test is slow.
"""

from collections.abc import Sequence

import pytest

TIERS = ("quick", "slow", "release")


def defer_further_cases(cases: Sequence[object], *, keep: int) -> list[object]:
    """Return the values of a parameter, with all but the first ``keep`` marked ``release``."""
    return [*cases[:keep], *(pytest.param(case, marks=pytest.mark.release) for case in cases[keep:])]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier")


def get_tier(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    for tier in reversed(TIERS):
        if tier in markers:
            return tier
    return "quick" if item.nodeid.startswith("tests/unit/") else "slow"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("tier"):
        config.hook.pytest_deselected(items=[item for item in items if get_tier(item) != tier])
        items[:] = [item for item in items if get_tier(item) == tier]
