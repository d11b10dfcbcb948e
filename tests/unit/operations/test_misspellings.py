"""Which names count as a misspelling of a known name."""

import pytest

from outbox_mail.operations.close_matches import find_intended_name

KNOWN = ("NEWSLETTER", "ORDER_SHIPPED", "erp", "sale-2026", "a")


@pytest.mark.parametrize(
    ("typed", "intended"),
    [("newsletter", "NEWSLETTER"), ("NEWSLETTER ", "NEWSLETTER"), ("order.shipped", "ORDER_SHIPPED"), ("A", "a")],
)
def test_misspelling_is_recognised(typed: str, intended: str) -> None:
    assert find_intended_name(typed, KNOWN) == intended


@pytest.mark.parametrize("typed", ["NEWSLETTER", "NEWSLETTERS", "sale-20-26", "sale-2027", "erp2", "crp", "b"])
def test_other_name_is_not_a_misspelling(typed: str) -> None:
    assert find_intended_name(typed, KNOWN) is None
