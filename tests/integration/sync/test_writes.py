"""The ERP receives what the application has changed, and nothing else."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from outbox_mail.sync import Api, OnCreate
from tests.support.erp_shop import KINDS, Customer, Erp, Order
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.mock_apis.server import Response

__all__ = ["shop"]


@pytest.mark.quick
@pytest.mark.parametrize("status", ["shipped", pytest.param("cancelled", marks=pytest.mark.slow)])
def test_status_that_the_erp_has_set_survives_the_nightly_run_and_an_edit(shop: LocalShop, status: str) -> None:
    shop.deploy_with_first_order()
    shop.edit_record("order", 42, status=status)

    assert shop.sync.catch_up().emitted == 0
    shop.save("order", 42, note="Ring twice")

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"note": "Ring twice"}]
    assert shop.get_record("order", 42)["status"] == status


def test_credit_note_is_not_invoiced_again(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.pay(42, 25000)
    shop.deliver()
    shop.erp.add("invoices", order=shop.get_record("order", 42)["id"], cents=-1800)

    shop.sync.catch_up()
    shop.sync.repair()
    shop.save("order", 42, note="Paid")

    assert shop.deliver() == []
    assert [each["cents"] for each in shop.erp.tables["invoices"].values()] == [25000, -1800]


def test_login_and_draft_emit_nothing(shop: LocalShop) -> None:
    shop.deploy_with_first_order()

    shop.save("customer", 7, login_count=1)
    shop.save("order", 43, status="draft", lines=[(1, 1)])
    shop.save("order", 43, lines=[(1, 2)])

    assert shop.sync.catch_up().emitted == 0
    assert shop.list_unsent() == []


def test_when_governs_only_creation(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.save("order", 43, status="draft")
    shop.save("order", 44)

    shop.save("order", 42, status="draft")
    shop.save("order", 43, status="open")
    shop.save("order", 44, status="draft")

    assert shop.deliver() == []
    assert shop.get_record("order", 42)["status"] == "draft"
    assert shop.get_record("order", 43)["status"] == "open"
    assert shop.erp.find("orders", 44) == []


def test_creation_only_value_is_never_updated(shop: LocalShop) -> None:
    shop.deploy(replace(KINDS["customer"], fields=lambda row: {"name": row.name, "phone": OnCreate(row.phone)}))
    shop.save("customer", 7, phone="1")
    shop.deliver()

    shop.save("customer", 7, name="Ada", phone="2")
    shop.deliver()
    shop.sync.repair()

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"name": "Ada"}]
    assert shop.get_record("customer", 7)["phone"] == "1"


def test_cancellation_passes_rejected_lines_which_follow_when_the_order_is_reopened(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.save("order", 42, lines=[(1, 0)])
    assert shop.deliver() == ["order http_422"]

    shop.save("order", 42, status="cancelled")
    assert shop.deliver() == []
    assert shop.get_record("order", 42)["status"] == "cancelled"

    shop.save("order", 42, lines=[(1, 3)])
    shop.deliver()
    shop.save("order", 42, status="open")
    assert shop.deliver() == []
    assert shop.read_records() == shop.read_rows()


def test_value_that_the_record_already_has_is_not_sent(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.edit_record("customer", 7, name="Ada")

    shop.save("customer", 7, name="Ada", phone="1")

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"phone": "1"}]


def test_change_that_is_undone_during_an_outage_is_still_written(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.edit_record("customer", 7, name="The clerk's", phone="The clerk's")

    shop.save("customer", 7, name="Ada")
    shop.save("customer", 7, name="A name")

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"name": "A name"}]


def test_change_that_is_undone_in_its_own_transaction_is_not_written(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.edit_record("customer", 7, name="The clerk's")

    with shop.sessions.begin() as session:
        session.get(Customer, 7).name = "Ada"
        session.flush()
        session.get(Customer, 7).name = "A name"

    assert shop.deliver() == []
    assert shop.erp.requests == []


def test_field_is_written_again_after_a_lost_response(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.execute_unwatched("UPDATE shop_customer SET name = 'Ada'")
    shop.sync.catch_up()
    shop.erp.lose_response("PATCH", "customers")
    shop.attempt_each()
    assert shop.get_record("customer", 7)["name"] == "Ada"

    # No note reports this, so only the mark that preceded the write shows that the record may differ.
    shop.execute_unwatched("UPDATE shop_customer SET name = 'A name'")

    assert shop.deliver() == []
    assert shop.get_record("customer", 7)["name"] == "A name"


def test_unanswered_field_that_became_on_create_is_written_when_it_is_ordinary_again(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.erp.lose_response("POST", "orders")
    shop.save("order", 1, customer_id=7, note="Gift")
    shop.attempt_each()
    shop.save("order", 1, status="cancelled")
    shop.age_creations(3600)
    assert shop.deliver() == []
    shop.edit_record("order", 1, note="The clerk's")

    shop.save("order", 1, status="open")

    assert shop.deliver() == []
    assert shop.get_record("order", 1)["note"] == "Gift"


def test_change_that_starts_during_a_write_and_is_then_undone_is_still_written(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.save("customer", 7, name="Ada")
    shop.erp.run_before("PATCH", "customers", lambda: shop.save("customer", 7, name="Grace"))
    shop.attempt_each()
    shop.edit_record("customer", 7, name="The clerk's")

    shop.save("customer", 7, name="Ada")

    assert shop.deliver() == []
    assert shop.get_record("customer", 7)["name"] == "Ada"


def test_received_change_does_not_echo_over_a_newer_edit(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.edit_record("customer", 7, name="The second edit")

    shop.receive("customer", 7, name="The first edit")

    assert shop.sync.catch_up().emitted == 0
    assert shop.deliver() == []
    assert shop.erp.requests == []
    shop.save("customer", 7, phone="1")
    shop.deliver()
    assert shop.erp.list_updates() == [{"phone": "1"}]


def test_received_change_does_not_hide_a_waiting_change_to_another_field(shop: LocalShop) -> None:
    shop.deploy_with_first_order()

    shop.save("customer", 7, phone="1")
    shop.receive("customer", 7, name="The clerk's")

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"phone": "1"}]


def test_change_that_is_received_during_a_write_is_restored_if_the_write_overwrote_it(shop: LocalShop) -> None:
    def edit() -> None:
        shop.edit_record("customer", 7, name="The clerk's", phone="2")
        shop.receive("customer", 7, name="The clerk's", phone="1")

    shop.deploy_with_first_order()
    shop.save("customer", 7, name="Ada")
    shop.erp.run_before("PATCH", "customers", edit)

    assert shop.deliver() == []
    assert shop.erp.list_updates() == [{"name": "Ada"}, {"name": "The clerk's"}]


@pytest.mark.parametrize("order", ["after the newer write", "during the newer write"])
def test_update_that_outlives_its_lease_is_corrected(shop: LocalShop, order: str) -> None:
    # The late call must end while the newer one is in flight, so each needs a thread of its own.
    with ThreadPoolExecutor(2) as pool:
        newer_is_applied, late_has_ended = threading.Event(), threading.Event()

        def hold_newer_response(apply):
            response = apply()
            newer_is_applied.set()
            assert order == "after the newer write" or late_has_ended.wait(60)
            return response

        def overtake() -> None:
            shop.expire_leases()
            shop.save("customer", 7, name="Newer")
            shop.erp.intercept("PATCH", "customers", hold_newer_response)
            attempts.append(pool.submit(shop.attempt_each))
            assert newer_is_applied.wait(60)
            if order == "after the newer write":
                attempts[0].result()

        attempts = []
        shop.deploy_with_first_order()
        shop.save("customer", 7, name="Older")
        shop.erp.run_before("PATCH", "customers", overtake)
        shop.attempt_each()
        assert shop.get_record("customer", 7)["name"] == "Older"
        late_has_ended.set()
        attempts[0].result()

    assert shop.deliver() == []
    assert shop.get_record("customer", 7)["name"] == "Newer"


def test_update_that_outlives_its_lease_and_gets_no_response_is_corrected(shop: LocalShop) -> None:
    def overtake(apply) -> None:
        shop.expire_leases()
        shop.save("customer", 7, name="Newer")
        shop.deliver()
        apply()

    shop.deploy_with_first_order()
    shop.save("customer", 7, name="Older")
    shop.erp.intercept("PATCH", "customers", overtake)
    shop.attempt_each()
    assert shop.erp.list_updates() == [{"name": "Older"}, {"name": "Newer"}]

    assert shop.deliver() == []
    assert shop.get_record("customer", 7)["name"] == "Newer"


class LaggingErp(Erp):
    search_delay_seconds = 3600


@pytest.mark.parametrize("was_created", [True, False])
def test_uncertain_creation_waits_until_a_search_would_show_it(shop: LocalShop, was_created: bool) -> None:
    shop.deploy(api=LaggingErp)
    shop.erp.search_delay_seconds = 3600
    shop.erp.intercept("POST", "customers", lambda apply: (was_created and apply() and None) or Response(504))
    shop.save("customer", 7)
    shop.attempt_each()
    shop.save("customer", 7, name="Ada")

    assert shop.deliver() == ["customer event_postponed"]
    assert len(shop.erp.tables["customers"]) == was_created

    shop.erp.search_delay_seconds = 0
    shop.age_creations(7200)
    assert shop.deliver() == []
    assert shop.read_records() == shop.read_rows()


def test_creation_that_outlives_its_lease_is_not_repeated(shop: LocalShop) -> None:
    def overtake() -> None:
        shop.expire_leases()
        shop.attempt_each()

    shop.deploy()
    shop.save("customer", 7)
    shop.erp.run_before("POST", "customers", overtake)

    assert shop.deliver() == []
    assert shop.read_records() == shop.read_rows()


def test_row_that_is_deleted_after_an_uncertain_creation_leaves_no_record(shop: LocalShop) -> None:
    shop.deploy()
    shop.erp.lose_response("POST", "customers")
    shop.save("customer", 7)
    shop.attempt_each()
    assert shop.erp.find("customers", 7)

    shop.delete("customer", 7)

    assert shop.deliver() == []
    assert shop.erp.tables["customers"] == {}


def test_requeued_creations_are_postponed_instead_of_occupying_the_worker(shop: LocalShop) -> None:
    class TwoStepErp(LaggingErp):
        def create(self, kind, fields):
            # After two requests, a rejected creation may have left a record.
            self.fetch(kind, "1")
            return super().create(kind, fields)

    shop.deploy(api=TwoStepErp)
    for id_ in range(5):
        shop.save("customer", id_, name="")
    assert shop.deliver() == ["customer http_422"] * 5

    shop.run("requeue", "--destination", "erp", "--reason", "fixed", "--yes")
    shop.save("order", 42)

    assert shop.deliver() == ["customer event_postponed"] * 5
    assert shop.get_status("order", 42).state == "sent"


def test_deleted_row_loses_its_record(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.erp.lose_response("DELETE", "orders")

    shop.delete("order", 42)

    assert shop.deliver() == []
    assert shop.erp.tables["orders"] == {}
    assert shop.get_status("order", 42).remote_id is None
    assert shop.sync.catch_up().emitted == 0


def test_deletion_is_a_dead_letter_if_the_api_cannot_delete(shop: LocalShop) -> None:
    class KeepingErp(Erp):
        delete = Api.delete

    shop.deploy_with_first_order(api=KeepingErp)

    shop.delete("order", 42)

    assert shop.deliver() == ["order event_refused"]
    assert shop.sync.catch_up().emitted == 0


def test_row_that_is_merely_missing_keeps_its_record(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    shop.execute_unwatched("DELETE FROM shop_line; DELETE FROM shop_order")

    assert shop.sync.catch_up().emitted == 1
    assert shop.deliver() == ["order sync_row_not_found"]
    assert shop.sync.catch_up().emitted == 0
    shop.sync.repair("order")
    assert shop.deliver() == ["order sync_row_not_found"]
    assert shop.erp.requests == []

    shop.decide("discard", "order", 42)
    assert shop.sync.catch_up().emitted == 0
    assert len(shop.erp.tables["orders"]) == 1


def test_received_deletion_makes_no_request(shop: LocalShop) -> None:
    shop.deploy_with_first_order()

    with shop.sessions.begin() as session, shop.sync.receiving(session, "order", 42):
        session.delete(session.get(Order, 42))

    assert shop.deliver() == []
    assert shop.sync.catch_up().emitted == 0
    assert shop.erp.requests == []
    assert shop.get_status("order", 42).remote_id is None
