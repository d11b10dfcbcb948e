"""The state that a rejection stores must not mislead later attempts."""

import pytest

from tests.support.erp_matching import add_customer, build_kinds
from tests.support.erp_shop import BulkErp, format_destination
from tests.support.local_erp_shop import MODULE, LocalShop, shop
from tests.support.mock_apis.server import Response

__all__ = ["shop"]


def test_record_that_a_clerk_enters_after_a_rejected_creation_is_not_ours(shop: LocalShop) -> None:
    shop.deploy(*build_kinds(), api=BulkErp)
    shop.save("customer", 7, name="")
    assert shop.deliver() == ["customer http_422"]
    add_customer(shop.erp, reference="7")

    shop.save("customer", 7, name="Ada")

    assert shop.deliver() == ["customer sync_record_not_ours"]


def test_deletion_of_a_rejected_row_counts_as_unfinished(shop: LocalShop) -> None:
    shop.deploy(*build_kinds(), api=BulkErp)
    shop.save("product", 1, sku="TEA")
    shop.deliver()
    shop.save("product", 9)
    shop.save("product", 1, name="")
    shop.attempt("product", 1)
    shop.decide("cancel", "product", 9)
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")

    shop.attempt("product", 2)

    shop.deliver()
    assert shop.get_record("product", 2)["sku"] == "TEA"


@pytest.mark.release
def test_rejected_row_that_then_waits_for_a_link_holds_up_no_other(shop: LocalShop) -> None:
    shop.deploy_with_first_order(*build_kinds(), api=BulkErp)
    shop.save("order", 40, lines=[(1, 1)])
    shop.save("order", 41, customer_id=7, lines=[(1, 0)])
    shop.attempt("order", 41)
    shop.remove_record("customer", 7)
    shop.deliver()

    shop.save("order", 43, lines=[(1, 0)])

    shop.deliver()
    assert shop.get_status("order", 43).state == "failed"


@pytest.mark.release
def test_locked_record_does_not_wait_for_earlier_changes(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.save("customer", 8)
    shop.save("customer", 7, phone="1")
    shop.erp.intercept("PATCH", "customers", lambda _: Response(423))

    shop.attempt("customer", 7)

    assert shop.get_status("customer", 7).error_code == "http_423"


@pytest.mark.release
def test_provisional_rejection_of_a_batch_is_no_unknown_outcome(shop: LocalShop) -> None:
    destinations = format_destination("erp", shop.erp, f"{MODULE}:erp") + 'delivery = "at_most_once"\n'
    shop.deploy(*build_kinds(10), api=BulkErp, destinations=destinations)
    shop.save_all("customer", {7: {"name": ""}, 8: {}})

    shop.attempt("customer", 7)

    assert shop.get_status("customer", 7).state != "failed"
