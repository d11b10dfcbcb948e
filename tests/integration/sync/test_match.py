"""``Api.match()`` finds the record that the ERP already has for a new row."""

from copy import deepcopy

import pytest

from outbox_mail.errors import InvalidRequestError
from outbox_mail.sync import Sync
from tests.support.erp_matching import MatchingErp, add_customer, build_kinds
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.mock_apis.server import Response
from tests.support.tiers import defer_further_cases

__all__ = ["shop"]

ADA = "ada@example.com"
# A batch leaves a doubtful row to its own event, so the case with batches runs the code of both.
both_sizes = pytest.mark.parametrize("batch_size", defer_further_cases([10, 1], keep=1))


def deploy(shop: LocalShop, batch_size: int = 1, api: type[MatchingErp] = MatchingErp) -> None:
    shop.deploy(*build_kinds(batch_size), api=api)


def save_customers(shop: LocalShop) -> None:
    """Save Ada as customer 7, between two others with whom she can form a batch."""
    shop.save_all("customer", {6: {"email": "bo@example.com"}, 7: {"name": "Ada", "email": ADA}, 8: {}})


@both_sizes
def test_matched_record_keeps_its_values_gets_later_changes_and_is_never_deleted(
    shop: LocalShop, batch_size: int
) -> None:
    deploy(shop, batch_size)
    id_ = add_customer(shop.erp, email=ADA)
    records = shop.erp.tables["customers"]
    before = deepcopy(records[id_])

    save_customers(shop)
    shop.save("order", 42, customer_id=7)
    assert shop.deliver() == []
    assert (len(records), records[id_]) == (3, before)
    assert shop.get_status("customer", 7).remote_id == str(id_)
    assert shop.get_record("order", 42)["customer"] == id_
    assert shop.sync.catch_up().emitted == 0

    lookups = shop.erp.counts["lookup"]
    shop.save_all("customer", {6: {"phone": "1"}, 7: {"email": "lovelace@example.com"}})
    assert shop.deliver() == []
    shop.delete_all(("order", 42), ("customer", 6), ("customer", 7), ("customer", 8))
    assert shop.deliver() == []
    assert records == {id_: before | {"email": "lovelace@example.com"}}
    assert shop.erp.counts["lookup"] == lookups


@both_sizes
@pytest.mark.parametrize("was_attempted", [True, pytest.param(False, marks=pytest.mark.release)])
def test_matched_record_gets_the_changes_that_were_made_during_an_outage(
    shop: LocalShop, batch_size: int, was_attempted: bool
) -> None:
    deploy(shop, batch_size)
    id_ = add_customer(shop.erp, email=ADA)
    before = deepcopy(shop.erp.tables["customers"][id_])
    save_customers(shop)
    if was_attempted:
        shop.erp.intercept("GET", "customers", lambda _: Response(500))
        shop.attempt_each(lambda _, each: each != 7, limit=1)

    shop.save("customer", 7, phone="1")
    shop.save("customer", 7, town="York")

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_] == before | {"phone": "1", "town": "York"}


@pytest.mark.release
@pytest.mark.parametrize("batch_size", [1, 10])
def test_change_that_is_saved_during_the_match_is_written(shop: LocalShop, batch_size: int) -> None:
    changes = [{"phone": "1"}]

    class InterruptedErp(MatchingErp):
        def match(self, kind, rows):
            if changes and any(row["email"] == ADA for row in rows):
                shop.save("customer", 7, **changes.pop())
            return super().match(kind, rows)

    deploy(shop, batch_size, InterruptedErp)
    id_ = add_customer(shop.erp, email=ADA)
    before = deepcopy(shop.erp.tables["customers"][id_])

    save_customers(shop)

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_] == before | {"phone": "1"}


@both_sizes
def test_two_matches_are_a_dead_letter_until_link_chooses(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    _, second = (add_customer(shop.erp, email=ADA) for _ in range(2))
    save_customers(shop)
    assert shop.deliver() == ["customer sync_ambiguous_record"]

    shop.link("customer", 7, second)
    shop.save("customer", 7, phone="1")

    assert shop.deliver() == []
    assert [each["phone"] for each in shop.erp.tables["customers"].values()] == ["The clerk's", "1", None, None]


@pytest.mark.release
def test_record_that_is_returned_twice_is_one_match(shop: LocalShop) -> None:
    class RepeatingErp(MatchingErp):
        def match(self, kind, rows):
            return list(super().match(kind, rows)) * 2

    deploy(shop, api=RepeatingErp)
    id_ = add_customer(shop.erp, email=ADA)

    shop.save("customer", 7, email=ADA)

    assert shop.deliver() == []
    assert shop.get_status("customer", 7).remote_id == str(id_)


def test_first_load_matches_a_batch_in_as_few_requests_as_it_searches(shop: LocalShop) -> None:
    class NarrowErp(MatchingErp):
        references_per_search = 5

    deploy(shop, 10, NarrowErp)
    ids = {each: add_customer(shop.erp, email=f"{each}@example.com") for each in range(2, 11, 2)}
    sql = (
        "INSERT INTO shop_customer (id, name, email) SELECT n, 'Ada', n || '@example.com' FROM generate_series(1, 10) n"
    )
    shop.connection.execute(sql)

    shop.sync.catch_up()

    assert shop.deliver() == []
    assert shop.erp.list_writes() == ["POST customers/bulk"]
    assert (shop.erp.counts["lookup"], len(shop.erp.requests)) == (2, 5)
    assert len(shop.erp.tables["customers"]) == 10
    assert {each: int(shop.get_status("customer", each).remote_id) for each in ids} == ids


def test_match_receives_the_reference_and_the_fields_without_links(shop: LocalShop) -> None:
    calls = []

    class ObservedErp(MatchingErp):
        def match(self, kind, rows):
            calls.append((kind, deepcopy(rows)))
            return []

    deploy(shop, api=ObservedErp)

    shop.place_first_order()

    assert shop.deliver() == []
    assert calls[1:] == [
        ("product", [{"reference": "1", "name": "A name", "sku": None}]),
        ("order", [{"reference": "42", "note": None, "status": "open"}]),
    ]


@both_sizes
@pytest.mark.parametrize("change", defer_further_cases(["deletion", "new SKU"], keep=1))
def test_record_whose_sku_another_row_is_giving_up_is_not_matched(
    shop: LocalShop, batch_size: int, change: str
) -> None:
    deploy(shop, batch_size)
    shop.save("product", 1, sku="TEA")
    shop.deliver()
    old_id = shop.get_record("product", 1)["id"]
    if change == "deletion":
        shop.delete("product", 1)
    else:
        shop.save("product", 1, sku="OLD-TEA")
    shop.save_all("product", {2: {"sku": "TEA"}, 3: {"sku": "RICE"}})

    assert shop.deliver(lambda _, id_: id_ == 1) == []
    skus = {each["reference"]: each["sku"] for each in shop.erp.tables["products"].values()}
    assert skus == {"2": "TEA", "3": "RICE"} | ({} if change == "deletion" else {"1": "OLD-TEA"})
    assert shop.get_status("product", 2).remote_id != str(old_id)


@pytest.mark.release
@both_sizes
def test_match_finds_an_unanswered_creation_in_an_erp_that_drops_the_reference(
    shop: LocalShop, batch_size: int
) -> None:
    shop.erp.drops_references = True
    deploy(shop, batch_size)
    shop.erp.intercept("POST", "customers", lambda apply: apply() and Response(504))
    shop.save_all("customer", {6: {"email": "bo@example.com"}, 7: {"email": ADA}})
    shop.attempt_each()
    shop.let_time_pass()

    shop.save_all("customer", {6: {"phone": "1"}, 7: {"phone": "1"}})

    assert shop.deliver() == []
    assert [each["phone"] for each in shop.erp.tables["customers"].values()] == ["1", "1"]


@pytest.mark.release
def test_row_whose_record_is_gone_is_not_matched_again_without_a_decision(shop: LocalShop) -> None:
    deploy(shop)
    id_ = add_customer(shop.erp, email=ADA)
    shop.save("customer", 7, email=ADA)
    shop.deliver()
    del shop.erp.tables["customers"][id_]
    add_customer(shop.erp, email=ADA)

    shop.save("customer", 7, phone="1")

    assert shop.deliver() == ["customer sync_record_gone"]
    assert shop.erp.list_writes() == []


@both_sizes
def test_second_row_that_matches_a_record_stops_until_it_is_linked(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    id_ = add_customer(shop.erp, email=ADA)
    shop.save_all("customer", {7: {"email": ADA}, 8: {"email": ADA}})
    assert shop.deliver() == ["customer sync_record_taken"]
    [stopped] = [each for each in (7, 8) if shop.get_status("customer", each).state == "failed"]

    shop.link("customer", stopped, id_)
    shop.save("customer", 15 - stopped, name="First")
    shop.save("customer", stopped, phone="1")
    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_]["phone"] == "1"

    shop.sync.repair("customer", [15 - stopped])
    shop.sync.repair("customer", [stopped])
    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_]["name"] == "First"


@pytest.mark.release
@pytest.mark.parametrize("batch_size", [1, 10])
def test_row_does_not_take_a_record_whose_sku_changes_later(shop: LocalShop, batch_size: int) -> None:
    deploy(shop, batch_size)
    shop.save("product", 1, sku="TEA")
    shop.deliver()
    shop.save("product", 2, sku="TEA")
    assert shop.deliver() == ["product sync_record_taken"]

    shop.save("product", 1, sku="OLD-TEA")
    shop.deliver()
    shop.decide("requeue", "product", 2)

    assert shop.deliver() == []
    assert [each["sku"] for each in shop.erp.tables["products"].values()] == ["OLD-TEA", "TEA"]


@both_sizes
def test_record_that_is_deleted_during_the_match_is_not_taken(shop: LocalShop, batch_size: int) -> None:
    deletions = []

    class SlowErp(MatchingErp):
        def match(self, kind, rows):
            pairs = list(super().match(kind, rows))
            if deletions:
                shop.attempt("product", deletions.pop())
            return pairs

    deploy(shop, batch_size, SlowErp)
    shop.save("product", 1, sku="TEA")
    shop.deliver()
    shop.delete("product", 1)
    shop.save_all("product", {2: {"sku": "TEA"}, 3: {"sku": "RICE"}})
    deletions.append(1)

    shop.attempt("product", 2)

    assert shop.deliver() == []
    assert shop.get_record("product", 2)["sku"] == "TEA"


def test_archived_record_of_a_deleted_row_is_not_taken(shop: LocalShop) -> None:
    deploy(shop, api=type("ArchivingErp", (MatchingErp,), {"delete": lambda *_: None}))
    shop.save("product", 1, sku="TEA")
    shop.deliver()
    shop.delete("product", 1)
    shop.save("product", 2, sku="TEA")

    assert shop.deliver() == ["product sync_record_taken"]


def test_matched_record_receives_what_changed_after_the_rows_first_event(shop: LocalShop) -> None:
    shop.execute_unwatched("INSERT INTO shop_customer (id, name, email) VALUES (7, 'Ada', %s)", [ADA])
    deploy(shop)
    id_ = add_customer(shop.erp, email=ADA)
    before = deepcopy(shop.erp.tables["customers"][id_])

    shop.save("customer", 7, name="Ada Lovelace")
    shop.save("customer", 7, phone="1")

    assert shop.deliver() == []
    assert shop.erp.tables["customers"][id_] == before | {"phone": "1"}


@pytest.mark.parametrize("batch_size", [1, 10])
def test_record_of_a_creation_without_a_response_is_not_taken(shop: LocalShop, batch_size: int) -> None:
    shop.deploy(*build_kinds(batch_size), api=MatchingErp)
    shop.save("customer", 7, name="Ada", email=ADA)
    shop.erp.lose_response("POST", "customers")
    shop.attempt("customer", 7)

    shop.save_all("customer", {8: {"name": "Bob", "email": ADA}, 9: {}})
    shop.attempt("customer", 8)
    shop.let_time_pass()

    assert shop.deliver() == ["customer sync_record_taken"]
    assert shop.get_status("customer", 8).state == "failed"


def test_archived_record_without_a_reference_is_not_taken(shop: LocalShop) -> None:
    shop.erp.drops_references = True
    shop.deploy(*build_kinds(), api=type("ArchivingErp", (MatchingErp,), {"delete": lambda *_: None}))
    shop.save("product", 1, name="Tea", sku="X")
    shop.deliver()
    shop.delete("product", 1)
    shop.deliver()

    shop.save("product", 2, name="Rice", sku="X")

    assert shop.deliver() == ["product sync_record_taken"]


INVALID_RESULTS = {
    "records without rows": lambda _rows, record: [record],
    "a record": lambda _rows, record: record,
    "an id": lambda rows, record: [(rows[0], record["id"])],
    "a record without an id": lambda rows, _record: [(rows[0], {"reference": None})],
    "an empty id": lambda rows, record: [(rows[0], record | {"id": None})],
    "an unknown row": lambda _rows, record: [({"reference": "99"}, record)],
    "a reversed pair": lambda rows, record: [(record, rows[0])],
    "a number": lambda _rows, record: record["id"],
}


@both_sizes
@pytest.mark.parametrize("result", defer_further_cases(list(INVALID_RESULTS), keep=1))
def test_invalid_result_is_a_dead_letter_and_creates_nothing(shop: LocalShop, batch_size: int, result: str) -> None:
    class BrokenErp(MatchingErp):
        def match(self, _kind, rows):
            return INVALID_RESULTS[result](rows, shop.erp.tables["customers"][id_])

    deploy(shop, batch_size, BrokenErp)
    id_ = add_customer(shop.erp, email=ADA)

    save_customers(shop)

    assert shop.deliver() == ["customer sync_invalid_record"] * 3
    assert shop.erp.list_writes() == []


def test_async_match_is_refused(shop: LocalShop) -> None:
    class AsyncErp(MatchingErp):
        async def match(self, _kind, _rows):
            return []

    with pytest.raises(InvalidRequestError, match=r"match\(\) is async"):
        Sync("erp", AsyncErp, build_kinds(), sessions=shop.sessions)
