"""A rejection is provisional while an earlier change is unfinished, because that change may be its cause."""

from dataclasses import replace

import pytest

from tests.support.erp_matching import build_kinds
from tests.support.erp_shop import TABLES, BulkErp, Product
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.mock_apis.server import Response
from tests.support.tiers import defer_further_cases

__all__ = ["shop"]


def order_newest_first(_kind: str, id_: int) -> int:
    return -id_


def order_parents_first(kind: str, _id: int) -> int:
    return ["customer", "order", "payment"].index(kind)


def deploy_with_tea(shop: LocalShop, batch_size: int = 1, api: type[BulkErp] = BulkErp) -> None:
    shop.deploy(*build_kinds(batch_size), api=api)
    shop.save("product", 1, sku="TEA")
    assert shop.deliver() == []


def read_skus(shop: LocalShop) -> dict[int, str]:
    return {int(each["reference"]): each["sku"] for each in shop.erp.tables["products"].values()}


def test_reused_sku_waits_without_requests_until_the_old_product_is_deleted(shop: LocalShop) -> None:
    deploy_with_tea(shop)
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")

    shop.attempt_each(order_newest_first, limit=1)
    assert shop.erp.counts["rejected"] == 1
    shop.erp.requests.clear()
    for _ in range(7):
        shop.attempt_each(order_newest_first, limit=1)
    assert shop.list_unsent() == ["product", "product event_postponed"]
    assert shop.erp.requests == []

    assert shop.deliver(order_newest_first) == []
    assert read_skus(shop) == {2: "TEA"}


def test_sku_that_is_reused_in_one_transaction_is_retried_with_a_new_idempotency_key(shop: LocalShop) -> None:
    class KeyedErp(BulkErp):
        def create(self, kind, fields):
            headers = {"Idempotency-Key": self.event.idempotency_key}
            return self.client.post(TABLES[kind], json=fields, headers=headers).json()["id"]

    shop.erp.remembers_keys = True
    deploy_with_tea(shop, api=KeyedErp)
    with shop.sessions.begin() as session:
        session.add(Product(id=2, sku="TEA"))
        session.delete(session.get(Product, 1))

    assert shop.deliver(order_newest_first) == []
    assert shop.erp.counts["rejected"] == 1
    assert read_skus(shop) == {2: "TEA"}


@pytest.mark.release
def test_rejection_is_retried_if_the_earlier_change_finishes_during_the_request(shop: LocalShop) -> None:
    def reject_and_finish_deletion(apply):
        response = apply()
        shop.attempt("product", 1)
        return response

    deploy_with_tea(shop)
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")
    shop.erp.intercept("POST", "products", reject_and_finish_deletion)

    assert shop.deliver(order_newest_first) == []
    assert shop.erp.counts["rejected"] == 1
    assert read_skus(shop) == {2: "TEA"}


@pytest.mark.release
@pytest.mark.parametrize("batch_size", [1, 10])
def test_skus_that_are_passed_along_a_chain_all_arrive(shop: LocalShop, batch_size: int) -> None:
    shop.deploy(*build_kinds(batch_size), api=BulkErp)
    shop.save_all("product", {id_: {"sku": f"S{id_}"} for id_ in range(1, 5)})
    shop.deliver()

    for id_ in range(1, 5):
        shop.save("product", id_, sku=f"S{id_ - 1}")

    assert shop.deliver(order_newest_first) == []
    assert shop.erp.counts["rejected"]
    assert read_skus(shop) == {id_: f"S{id_ - 1}" for id_ in range(1, 5)}


@pytest.mark.parametrize("batch_size", defer_further_cases([1, 10], keep=1))
@pytest.mark.parametrize("is_paid", defer_further_cases([True, False], keep=1))
def test_customer_is_deleted_with_their_documents_in_the_worst_order(
    shop: LocalShop, batch_size: int, is_paid: bool
) -> None:
    shop.erp.protects_linked_records = True
    shop.deploy(*build_kinds(batch_size), api=BulkErp)
    shop.save("customer", 7)
    shop.save_all("order", {41: {"customer_id": 7}, 42: {"customer_id": 7}})
    if is_paid:
        shop.pay(42, 500)
    assert shop.deliver() == []

    shop.delete_all(*[("payment", 1)] * is_paid, ("order", 41), ("order", 42), ("customer", 7))

    assert shop.deliver(order_parents_first) == []
    assert shop.erp.counts["rejected"]
    assert not any(shop.erp.tables.values())


@pytest.mark.parametrize("batch_size", defer_further_cases([10, 1], keep=1))
def test_invalid_rows_of_one_transaction_do_not_wait_for_each_other(shop: LocalShop, batch_size: int) -> None:
    shop.deploy(*build_kinds(batch_size), api=BulkErp)

    shop.save_all("customer", {6: {"name": ""}, 7: {"name": ""}, 8: {"name": "Ada"}})

    assert [each.partition(" ")[0] for each in shop.deliver()] == ["customer"] * 2
    for id_ in (6, 7):
        status = shop.get_status("customer", id_)
        assert status.state == "failed"
        assert "The name is empty" in status.error_detail


@pytest.mark.release
def test_many_invalid_rows_cost_a_bounded_number_of_requests(shop: LocalShop) -> None:
    shop.deploy(*build_kinds(), api=BulkErp)

    shop.save_all("customer", {id_: {"name": ""} for id_ in range(30)})

    assert shop.deliver() == ["customer http_422"] * 30
    assert shop.erp.counts["rejected"] <= 4 * 30


@pytest.mark.release
def test_rows_that_swap_their_skus_become_dead_letters(shop: LocalShop) -> None:
    deploy_with_tea(shop)
    shop.save("product", 2, sku="RICE")
    shop.deliver()

    shop.save_all("product", {1: {"sku": "RICE"}, 2: {"sku": "TEA"}})

    assert shop.deliver() == ["product http_422"] * 2


@pytest.mark.parametrize("obstacle", defer_further_cases(["rejected customer", "missing record"], keep=1))
def test_earlier_event_that_waits_for_a_dead_letter_does_not_hold_a_rejection_up(
    shop: LocalShop, obstacle: str
) -> None:
    shop.deploy(*build_kinds(), api=BulkErp)
    shop.save("product", 1)
    shop.save("customer", 7, name="" if obstacle == "rejected customer" else "Ada")
    shop.deliver()
    if obstacle == "missing record":
        shop.remove_record("customer", 7)
    shop.save("order", 41, customer_id=7)

    shop.save("order", 42, lines=[(1, 0)])

    assert "order http_422" in shop.deliver()
    assert shop.erp.tables["orders"] == {}


@pytest.mark.parametrize("other", defer_further_cases(["newer", "of another kind", "of another account"], keep=1))
def test_rejection_is_final_despite_an_unrelated_event(shop: LocalShop, other: str) -> None:
    customers, *kinds = build_kinds()
    shop.deploy(replace(customers, account=lambda row: row.tenant), *kinds, api=BulkErp)
    if other == "of another kind":
        shop.save("product", 1)
    elif other == "of another account":
        shop.save("customer", 1, tenant="oak")
    shop.save("customer", 7, name="")
    if other == "newer":
        shop.save("customer", 1)

    shop.attempt("customer", 7)

    assert shop.get_status("customer", 7).state == "failed"


@pytest.mark.release
def test_correction_is_sent_while_the_earlier_change_is_still_unfinished(shop: LocalShop) -> None:
    deploy_with_tea(shop)
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")
    shop.attempt("product", 2)
    assert shop.get_status("product", 2).state != "failed"

    shop.save("product", 2, sku="RICE")
    shop.attempt_each(order_newest_first, limit=1)

    assert read_skus(shop) == {1: "TEA", 2: "RICE"}


@pytest.mark.parametrize("write", ["creation", pytest.param("update", marks=pytest.mark.release)])
@pytest.mark.parametrize("taker", [3, pytest.param(2, marks=pytest.mark.release)])
def test_row_that_a_batch_has_had_rejected_is_retried_after_the_earlier_change(
    shop: LocalShop, write: str, taker: int
) -> None:
    deploy_with_tea(shop, batch_size=10)
    if write == "update":
        shop.save_all("product", {2: {}, 3: {}})
        shop.deliver()
    shop.delete("product", 1)
    skus = {id_: "TEA" if id_ == taker else "RICE" for id_ in (2, 3)}
    for id_, sku in skus.items():
        shop.save("product", id_, sku=sku)
    shop.erp.requests.clear()

    shop.attempt("product", 2)
    assert [each.partition(" ")[2] for each in shop.erp.list_writes()] == ["products/bulk"]
    assert shop.erp.counts["rejected"] == 1

    # The deletion finishes before the event of product 3 reports the batch's result.
    assert shop.deliver() == []
    assert read_skus(shop) == skus


@pytest.mark.release
def test_rejection_outlasts_an_earlier_change_that_is_being_retried(shop: LocalShop) -> None:
    deploy_with_tea(shop)
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")

    for _ in range(3):
        shop.erp.intercept("DELETE", "products", lambda _: Response(500))
        shop.attempt_each()

    assert shop.deliver() == []
    assert read_skus(shop) == {2: "TEA"}


def test_invalid_rows_of_many_transactions_do_not_fail_one_after_another(shop: LocalShop) -> None:
    shop.deploy(*build_kinds(), api=BulkErp)
    for id_ in range(1, 17):
        shop.save("customer", id_, name="Ada" if id_ % 2 else "")

    # Customer 2 overtakes customer 1, so every later rejection waits for its second try.
    for id_ in (2, 1, *range(3, 17)):
        shop.attempt("customer", id_)
    for _ in range(2):
        shop.attempt_each(order_newest_first)

    assert shop.list_unsent() == ["customer http_422"] * 8


def test_rejection_waits_for_a_row_that_a_batch_has_written_at_its_second_try(shop: LocalShop) -> None:
    shop.deploy(*build_kinds(10), api=BulkErp)
    shop.save_all("product", {id_: {"sku": f"S{id_}"} for id_ in range(1, 5)})
    shop.deliver()

    # Each product takes the next one's SKU, so the ERP accepts one more row of each batch.
    shop.save_all("product", {id_: {"sku": f"S{id_ + 1}"} for id_ in range(1, 5)})
    for id_ in (1, 2, 3, 4, 1):
        shop.attempt("product", id_)

    assert shop.deliver() == []
    assert read_skus(shop) == {id_: f"S{id_ + 1}" for id_ in range(1, 5)}
