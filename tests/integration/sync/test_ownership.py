"""A ``Sync`` creates a row's record once, and writes only to records that are its own.

Most tests save customer 7 together with two others, so that a kind with a ``batch_size`` forms a batch.
"""

from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest

from tests.support.erp_matching import add_customer, build_kinds
from tests.support.erp_shop import KINDS, BulkErp
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.mock_apis.rest_erp import Record
from tests.support.mock_apis.server import Response
from tests.support.tiers import defer_further_cases

__all__ = ["shop"]

IDS = (6, 7, 8)
# A batch leaves a doubtful row to its own event, so the case with batches runs the code of both.
both_sizes = pytest.mark.parametrize("batch_size", defer_further_cases([10, 1], keep=1))


def save_customers(shop: LocalShop, **fields: Any) -> None:
    shop.save_all("customer", {id_: {"name": f"Customer {id_}", **fields} for id_ in IDS})


def deploy(shop: LocalShop, batch_size: int) -> None:
    shop.deploy(*build_kinds(batch_size), api=BulkErp)


def deploy_with_customers(shop: LocalShop, batch_size: int) -> dict[int, int]:
    """Return the id of each customer's record."""
    deploy(shop, batch_size)
    save_customers(shop)
    assert shop.deliver() == []
    shop.erp.requests.clear()
    return {id_: get_remote_id(shop, id_) for id_ in IDS}


def get_remote_id(shop: LocalShop, id_: int) -> int:
    return int(shop.get_status("customer", id_).remote_id)


def copy_customers(shop: LocalShop) -> dict[int, Record]:
    return deepcopy(shop.erp.tables["customers"])


def list_values(shop: LocalShop, name: str) -> list[Any]:
    return [each[name] for each in shop.erp.tables["customers"].values()]


@both_sizes
def test_record_without_the_reference_is_created_once_and_then_linked_updated_and_deleted(
    shop: LocalShop, batch_size: int
) -> None:
    shop.erp.drops_references = True
    ids = deploy_with_customers(shop, batch_size)

    shop.save_all("order", {42: {"customer_id": 7}, 43: {"customer_id": 8}})
    save_customers(shop, phone="1")
    assert shop.deliver() == []
    assert list_values(shop, "phone") == ["1"] * 3
    assert sorted(each["customer"] for each in shop.erp.tables["orders"].values()) == sorted([ids[7], ids[8]])

    shop.delete("customer", 6)
    assert shop.deliver() == []
    assert shop.erp.tables["customers"].keys() == {ids[7], ids[8]}


@both_sizes
def test_existing_customer_whom_create_returns_gets_the_later_changes_and_the_order(
    shop: LocalShop, batch_size: int
) -> None:
    shop.erp.reuses_customers = True
    id_ = add_customer(shop.erp, email="ada@example.com")
    before = copy_customers(shop)[id_]
    deploy(shop, batch_size)
    shop.save_all("customer", {6: {}, 7: {"email": "ada@example.com"}})
    assert shop.deliver() == []

    shop.save_all("customer", {6: {"phone": "1"}, 7: {"phone": "1"}})
    shop.save("order", 42, customer_id=7)

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_] == before | {"phone": "1"}
    assert shop.get_record("order", 42)["customer"] == id_


@pytest.mark.parametrize("batch_size", defer_further_cases([1, 10], keep=1))
def test_order_that_a_clerk_has_deleted_is_created_again_only_by_a_repair(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    shop.save_all("order", {41: {}, 42: {}})
    shop.deliver()
    shop.remove_record("order", 42)

    for note in ("Gift", "Ring twice"):
        shop.save_all("order", {41: {"note": note}, 42: {"note": note}})
        assert shop.deliver() == ["order sync_record_gone"]
    shop.sync.catch_up()
    shop.decide("requeue", "order", 42)
    assert shop.deliver() == ["order sync_record_gone"]
    assert shop.erp.find("orders", 42) == []

    shop.sync.repair("order", [42])
    assert shop.deliver() == []
    assert shop.read_records() == shop.read_rows()

    # The repair was a decision about one deletion.
    shop.remove_record("order", 42)
    shop.save("order", 42, note="Urgent")
    assert shop.deliver() == ["order sync_record_gone"]


@pytest.mark.release
@both_sizes
def test_order_waits_for_a_customer_whose_record_is_gone_until_link_names_another(
    shop: LocalShop, batch_size: int
) -> None:
    deploy_with_customers(shop, batch_size)
    shop.remove_record("customer", 7)
    shop.save_all("order", {41: {"customer_id": 6}, 42: {"customer_id": 7}})
    assert shop.deliver() == ["customer sync_record_gone", "order event_postponed"]
    shop.save("customer", 7, phone="1")
    assert "customer sync_record_gone" in shop.deliver()
    id_ = add_customer(shop.erp)
    before = copy_customers(shop)

    shop.link("customer", 7, id_)

    assert shop.deliver() == []
    assert copy_customers(shop) == before | {id_: before[id_] | {"phone": "1"}}
    assert shop.get_record("order", 42)["customer"] == id_


@both_sizes
def test_record_that_a_duplicate_was_merged_into_gets_only_the_changes_and_is_never_deleted(
    shop: LocalShop, batch_size: int
) -> None:
    ids = deploy_with_customers(shop, batch_size)
    survivor = add_customer(shop.erp)
    shop.erp.merge("customers", ids[7], survivor, moves_reference=True)
    before = copy_customers(shop)[survivor]

    save_customers(shop, phone="1")
    assert shop.deliver() == []
    assert shop.get_record("customer", 7) == before | {"phone": "1"}
    assert get_remote_id(shop, 7) == survivor

    save_customers(shop, town="York")
    assert shop.deliver() == []
    shop.delete_all(*(("customer", id_) for id_ in IDS))
    assert shop.deliver() == []
    assert copy_customers(shop) == {survivor: before | {"phone": "1", "town": "York"}}


@pytest.mark.release
@both_sizes
def test_merge_that_an_order_notices_first_changes_nothing_in_the_survivor(shop: LocalShop, batch_size: int) -> None:
    ids = deploy_with_customers(shop, batch_size)
    survivor = add_customer(shop.erp)
    shop.erp.merge("customers", ids[7], survivor, moves_reference=True)
    before = copy_customers(shop)

    shop.save_all("order", {41: {"customer_id": 6}, 42: {"customer_id": 7}})
    assert shop.deliver() == []
    assert shop.get_record("order", 42)["customer"] == survivor
    shop.delete_all(("order", 42), ("customer", 7))

    assert shop.deliver() == []
    assert copy_customers(shop) == before


@both_sizes
@pytest.mark.parametrize("first", defer_further_cases([7, 8], keep=1))
def test_two_rows_share_a_survivor_that_has_taken_the_duplicates_reference(
    shop: LocalShop, batch_size: int, first: int
) -> None:
    ids = deploy_with_customers(shop, batch_size)
    # The first read of the survivor shows its own reference.
    save_customers(shop, phone="0")
    shop.deliver()
    shop.erp.merge("customers", ids[7], ids[8], moves_reference=True)
    before = copy_customers(shop)

    shop.save_all("customer", {7: {"phone": "1"}, 8: {"town": "York"}})
    assert shop.deliver(lambda _, id_: id_ != first) == []
    expected = before | {ids[8]: before[ids[8]] | {"phone": "1", "town": "York"}}
    assert copy_customers(shop) == expected

    for id_ in (first, 15 - first):
        shop.delete("customer", id_)
        assert shop.deliver() == []
        assert copy_customers(shop) == expected


@pytest.mark.release
@both_sizes
@pytest.mark.parametrize("deleted", [8, 7])
def test_two_rows_share_a_survivor_that_has_kept_its_reference_once_link_says_so(
    shop: LocalShop, batch_size: int, deleted: int
) -> None:
    ids = deploy_with_customers(shop, batch_size)
    shop.erp.merge("customers", ids[7], ids[8], moves_reference=False)
    before = copy_customers(shop)
    shop.save_all("customer", {7: {"phone": "1"}, 8: {"town": "York"}})
    assert shop.deliver() == ["customer sync_record_gone"]

    shop.link("customer", 7, ids[8])
    assert shop.deliver() == []
    shop.delete("customer", deleted)
    assert shop.deliver() == []
    shop.save("customer", 15 - deleted, name="Ada")

    assert shop.deliver() == []
    assert copy_customers(shop) == before | {ids[8]: before[ids[8]] | {"phone": "1", "town": "York", "name": "Ada"}}


@pytest.mark.release
@pytest.mark.parametrize("deleted", [8, 7])
def test_deleting_either_row_leaves_a_survivor_whose_merge_nothing_has_noticed(shop: LocalShop, deleted: int) -> None:
    ids = deploy_with_customers(shop, 1)
    shop.erp.merge("customers", ids[7], ids[8], moves_reference=True)

    shop.delete("customer", deleted)

    assert shop.deliver() == []
    assert shop.erp.list_writes() == []


@pytest.mark.release
def test_linked_record_is_not_deleted_even_if_it_has_the_reference(shop: LocalShop) -> None:
    deploy(shop, 1)
    save_customers(shop)
    shop.link("customer", 7, with_reference := add_customer(shop.erp, reference="7"))
    shop.link("customer", 8, without_reference := add_customer(shop.erp))
    save_customers(shop, phone="1")
    assert shop.deliver() == []

    shop.delete_all(*(("customer", id_) for id_ in IDS))

    assert shop.deliver() == []
    assert shop.erp.tables["customers"].keys() == {with_reference, without_reference}


@pytest.mark.parametrize("batch_size", defer_further_cases([1, 10], keep=1))
def test_previous_shops_order_is_not_overwritten_invoiced_or_deleted(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    id_ = shop.erp.add("orders", reference="42", customer=None, lines=[], note="900 euros")
    before = deepcopy(shop.erp.tables["orders"][id_])

    shop.save_all("order", {41: {}, 42: {"note": "10 euros"}})
    assert shop.deliver() == ["order sync_record_not_ours"]
    shop.save("order", 42, note="11 euros")
    shop.pay(42, 1100)
    assert "order sync_record_not_ours" in shop.deliver()
    assert shop.erp.tables["invoices"] == {}

    shop.delete_all(("payment", 1), ("order", 42))
    assert shop.deliver() == []
    assert shop.get_record("order", 42) == before


def test_deleting_a_row_that_was_never_synced_leaves_a_strangers_record(shop: LocalShop) -> None:
    deploy(shop, 1)
    add_customer(shop.erp, reference="7")
    shop.execute_unwatched("INSERT INTO shop_customer (id, name) VALUES (7, 'Ada')")

    shop.delete("customer", 7)

    assert shop.deliver() == []
    assert shop.erp.list_writes() == []


@pytest.mark.release
@both_sizes
def test_record_that_is_not_ours_is_kept_by_link_and_overwritten_by_repair(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    linked, repaired = add_customer(shop.erp, reference="7"), add_customer(shop.erp, reference="8")
    save_customers(shop)
    assert shop.deliver() == ["customer sync_record_not_ours"] * 2

    shop.link("customer", 7, linked)
    shop.sync.repair("customer", [8])
    assert shop.deliver() == []
    assert list_values(shop, "name") == ["Acme Holdings plc", "Customer 8", "Customer 6"]

    shop.delete_all(*(("customer", id_) for id_ in IDS))
    assert shop.deliver() == []
    assert shop.erp.tables["customers"].keys() == {linked, repaired}


@pytest.mark.release
@both_sizes
def test_record_of_an_unanswered_creation_is_ours(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    shop.erp.intercept("POST", "customers", lambda apply: apply() and Response(504))
    save_customers(shop)
    shop.attempt_each()
    shop.let_time_pass()
    save_customers(shop, phone="1")
    assert shop.deliver() == []
    assert list_values(shop, "phone") == ["1"] * 3

    shop.delete_all(*(("customer", id_) for id_ in IDS))

    assert shop.deliver() == []
    assert copy_customers(shop) == {}


@pytest.mark.release
@both_sizes
def test_strangers_record_is_not_taken_for_a_merge_if_the_lost_record_lacked_the_reference(
    shop: LocalShop, batch_size: int
) -> None:
    shop.erp.drops_references = True
    ids = deploy_with_customers(shop, batch_size)
    save_customers(shop, phone="1")
    shop.deliver()
    stranger = add_customer(shop.erp, reference="7")
    del shop.erp.tables["customers"][ids[7]]

    save_customers(shop, phone="2")

    assert shop.deliver() == ["customer sync_record_gone"]
    assert shop.erp.tables["customers"][stranger]["phone"] == "The clerk's"


@both_sizes
def test_stranger_with_the_reference_does_not_displace_a_created_record_that_lacks_it(
    shop: LocalShop, batch_size: int
) -> None:
    shop.erp.drops_references = True
    ids = deploy_with_customers(shop, batch_size)
    stranger = add_customer(shop.erp, reference="7")
    before = copy_customers(shop)[stranger]

    save_customers(shop, phone="1")
    shop.save("order", 42, customer_id=7)

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][stranger] == before
    assert shop.erp.tables["customers"][ids[7]]["phone"] == "1"
    assert [each["customer"] for each in shop.erp.tables["orders"].values()] == [ids[7]]


@pytest.mark.release
@both_sizes
def test_record_whose_reference_has_changed_is_no_longer_written_or_deleted(shop: LocalShop, batch_size: int) -> None:
    ids = deploy_with_customers(shop, batch_size)
    save_customers(shop, phone="1")
    shop.deliver()
    shop.erp.edit("customers", ids[7], reference="another shop's")
    before = copy_customers(shop)[ids[7]]

    save_customers(shop, phone="2")
    assert shop.deliver() == ["customer sync_record_gone"]
    shop.delete("customer", 7)

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][ids[7]] == before


@both_sizes
@pytest.mark.parametrize("drops_references", defer_further_cases([True, False], keep=1))
@pytest.mark.parametrize("was_read", defer_further_cases([False, True], keep=1))
def test_id_that_a_restored_erp_has_given_to_another_row_is_noticed(
    shop: LocalShop, batch_size: int, drops_references: bool, was_read: bool
) -> None:
    shop.erp.drops_references = drops_references
    lost_ids = deploy_with_customers(shop, batch_size)
    if was_read:
        save_customers(shop, phone="1")
        shop.deliver()
    shop.erp.restore()
    shop.save_all("customer", {id_: {"name": "Newer"} for id_ in (16, 17, 18)})
    assert shop.deliver() == []
    newer = copy_customers(shop)
    assert newer.keys() == set(lost_ids.values())

    shop.delete("customer", 6)
    shop.save_all("customer", {7: {"phone": "2"}, 8: {"phone": "2"}})
    shop.save("order", 42, customer_id=7)
    assert shop.deliver() == [*["customer sync_record_gone"] * 2, "order event_postponed"]
    assert copy_customers(shop) == newer

    shop.sync.repair("customer", [7, 8])
    shop.save("customer", 17, town="York")
    assert shop.deliver() == []
    assert sorted(list_values(shop, "name")) == ["Customer 7", "Customer 8", *["Newer"] * 3]
    assert shop.erp.tables["customers"][get_remote_id(shop, 17)]["town"] == "York"
    assert [each["customer"] for each in shop.erp.tables["orders"].values()] == [get_remote_id(shop, 7)]


def test_repair_does_not_overwrite_an_unread_record_without_the_reference_until_link_confirms_it(
    shop: LocalShop,
) -> None:
    shop.erp.drops_references = True
    ids = deploy_with_customers(shop, 1)
    shop.erp.edit("customers", ids[7], name="Perhaps a stranger")

    shop.sync.repair("customer", [7])
    assert shop.deliver() == ["customer sync_record_unconfirmed"]
    assert shop.erp.list_writes() == []

    shop.link("customer", 7, ids[7])
    shop.sync.repair("customer", [7])
    assert shop.deliver() == []
    assert shop.erp.tables["customers"][ids[7]]["name"] == "Customer 7"


@both_sizes
@pytest.mark.parametrize("empty", defer_further_cases([None, "", [], {}], keep=1))
def test_newly_mapped_value_is_written_unless_it_is_empty(shop: LocalShop, batch_size: int, empty: object) -> None:
    fields = {"name": lambda row: row.name}
    kind = replace(KINDS["customer"], fields=lambda row: {name: get(row) for name, get in fields.items()})
    shop.deploy(replace(kind, batch_size=batch_size), api=BulkErp)
    shop.save_all("customer", {6: {"town": "York"}, 7: {}, 8: {}})
    shop.deliver()
    for id_ in IDS:
        shop.edit_record("customer", id_, town="Leeds", credit=100)

    fields |= {"town": lambda row: row.town or empty, "credit": lambda _: 0}
    shop.save("customer", 8, name="Ada")
    shop.sync.catch_up()

    assert shop.deliver() == []
    assert [shop.get_record("customer", id_)["town"] for id_ in IDS] == ["York", "Leeds", "Leeds"]
    assert list_values(shop, "credit") == [0] * 3
    assert shop.sync.catch_up().emitted == 0

    shop.save("customer", 6, town=None)
    shop.save("customer", 7, town="Hull")
    assert shop.deliver() == []
    assert [shop.get_record("customer", id_)["town"] for id_ in IDS] == [empty, "Hull", "Leeds"]
