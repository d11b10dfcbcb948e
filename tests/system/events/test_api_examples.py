"""Real workers run the functions in ``examples/api_destinations`` against mock APIs."""

from decimal import Decimal
from uuid import uuid4

from outbox_mail import emit
from tests.support.deployment import Deployment
from tests.support.mock_apis.accounting import UNKNOWN_CUSTOMER, MockAccounting
from tests.support.mock_apis.erp import UNKNOWN_PRODUCT, MockErp
from tests.support.mock_apis.example_deployment import ORDER, configure_example, count_deliveries, emit_events
from tests.support.mock_apis.server import Request, Response
from tests.support.mock_apis.shop import MockShop


class ContendedErp(MockErp):
    """An ERP that loses the first response for order O'Neil, and where a user edits an order during its update."""

    def respond(self, request: Request) -> Response | None:
        with self.lock:
            if request.method == "PATCH" and not self.counts["stale etag"]:
                for order in self.orders.values():
                    order.version += 1
            response = self.handle(request)
            is_lost = response.status == 201 and response.body["Reference"] == "O'Neil"
            return None if is_lost and not self.counts["lookup hit"] else response


class LossyAccounting(MockAccounting):
    """An accounting API that loses the first response for each idempotency key."""

    def __init__(self) -> None:
        super().__init__()
        self._keys: set[str] = set()

    def respond(self, request: Request) -> Response | None:
        with self.lock:
            response, key = self.handle(request), request.headers["Idempotency-Key"]
            if key and response.status == 200 and key not in self._keys:
                self._keys.add(key)
                return None
            return response


def start_services(deployment: Deployment) -> None:
    # The retry after a lost response waits for the deadline.
    deployment.environment["OUTBOX_MAIL_SEND_DEADLINE_SECONDS"] = "3"
    deployment.start_relay()
    deployment.start_worker()


def wait_for_deliveries(deployment: Deployment, **counts: int) -> None:
    deployment.wait_until(lambda: count_deliveries(deployment) == counts)


def list_errors(deployment: Deployment) -> str:
    rows = deployment.query("SELECT history -> -1 ->> 'text' FROM outbox_event_deliveries WHERE status = 'FAILED'")
    return "\n".join(message for (message,) in rows)


def test_erp_example_renews_its_session_and_updates_orders_by_etag(deployment: Deployment) -> None:
    with ContendedErp() as erp:
        configure_example(deployment, "erp", erp)
        start_services(deployment)
        emit_events(deployment, [("order.placed", 1, ORDER), ("order.placed", "O'Neil", ORDER)])
        wait_for_deliveries(deployment, SENT=2)
        assert erp.counts["login"] == 1

        erp.sessions.clear()
        invalid_order = {"lines": [{"sku": UNKNOWN_PRODUCT, "quantity": 1}]}
        emit_events(
            deployment,
            [
                ("order.paid", 1, {}),
                ("order.cancelled", 1, {}),
                ("order.cancelled", "O'Neil", {}),
                ("order.placed", 3, invalid_order),
                ("order.cancelled", 4, {}),
            ],
        )
        # The invalid order may already have failed too, if the others succeeded between its retries.
        deployment.wait_until(lambda: count_deliveries(deployment)["SENT"] == 5)

        def fails_while_others_succeed() -> bool:
            emit_events(deployment, [("order.placed", f"later-{uuid4()}", ORDER)])
            return count_deliveries(deployment).get("FAILED") == 2

        # The ERP rejects the invalid order with a 400, which is not an explicit rejection.
        deployment.wait_until(fails_while_others_succeed)
        deployment.wait_until(lambda: count_deliveries(deployment).keys() == {"SENT", "FAILED"})

    assert count_deliveries(deployment)["FAILED"] == 2
    assert sorted((each.reference, each.statuses) for each in erp.orders.values() if "later" not in each.reference) == [
        ("1", ["Open", "Released", "Cancelled"]),
        ("O'Neil", ["Open", "Cancelled"]),
    ]
    assert erp.counts["login"] == 2
    assert erp.counts["stale etag"] > 0
    assert f"Product {UNKNOWN_PRODUCT} does not exist" in list_errors(deployment)
    assert "never created" in list_errors(deployment)


def test_erp_example_gives_orders_their_status_after_an_outage(deployment: Deployment, connection) -> None:
    cancelled, paid, product = ("order", 1), ("order", 2), ("product", "A-1")
    emit(connection, "order.placed", ORDER, entity=cancelled)
    emit(connection, "order.cancelled", {}, entity=cancelled, replaces=["order.placed", "order.changed"])
    emit(connection, "order.changed", ORDER, entity=cancelled, replaces=["order.placed", "order.changed"])
    emit(connection, "order.paid", {}, entity=cancelled)
    emit(connection, "product.created", {}, entity=product)
    emit(connection, "order.placed", ORDER, entity=paid, requires=[product])
    emit(connection, "order.paid", {}, entity=paid)
    emit(connection, "product.deleted", {}, entity=product, replaces=["product.created"], after=[paid])

    with MockErp() as erp:
        configure_example(deployment, "erp", erp)
        start_services(deployment)
        # The example subscribes to neither edits nor products.
        wait_for_deliveries(deployment, SENT=5)

    statuses = {each.reference: each.statuses for each in erp.orders.values()}
    assert statuses == {"1": ["Open", "Cancelled"], "2": ["Open", "Released"]}


def test_shop_example_waits_when_throttled_and_detects_errors_in_a_200(deployment: Deployment) -> None:
    skus = [f"A-{number}" for number in range(5)]
    with MockShop(skus, bucket_size=50) as shop:
        configure_example(deployment, "shop", shop)
        start_services(deployment)
        counts = [("stock.counted", sku, {"quantity": quantity}) for quantity in (9, 8, 7) for sku in skus]
        emit_events(deployment, counts)
        wait_for_deliveries(deployment, SENT=15)
        assert shop.counts["throttled"] == 2
        assert deployment.query("SELECT max(attempt_count) FROM outbox_event_deliveries") == [(0,)]

        shop.internal_errors = 1
        emit_events(deployment, [("stock.counted", sku, {"quantity": 6}) for sku in ("unknown", *skus)])
        wait_for_deliveries(deployment, SENT=20, FAILED=1)

    assert shop.quantities == {sku: [9, 8, 7, 6] for sku in skus}
    assert shop.internal_errors == 0
    assert "Unknown SKU" in list_errors(deployment)


def test_accounting_example_renews_its_token_and_creates_each_invoice_once(deployment: Deployment) -> None:
    invoice = {"customer": "7", "total": Decimal("19.90")}
    with LossyAccounting() as accounting:
        configure_example(deployment, "accounting", accounting)
        start_services(deployment)
        emit_events(deployment, [("invoice.issued", number, invoice) for number in (1, 2)])
        wait_for_deliveries(deployment, SENT=2)
        assert accounting.counts["token"] == 1

        accounting.tokens.clear()
        emit_events(
            deployment, [("invoice.voided", 2, {}), ("invoice.issued", 3, invoice | {"customer": UNKNOWN_CUSTOMER})]
        )
        wait_for_deliveries(deployment, SENT=3, FAILED=1)

    assert sorted((each["InvoiceNumber"], each["Total"], each["Status"]) for each in accounting.invoices.values()) == [
        ("1", "19.90", "AUTHORISED"),
        ("2", "19.90", "VOIDED"),
    ]
    assert accounting.counts["token"] == 2
    assert accounting.counts["repeated key"] >= 4
    assert "The contact is archived" in list_errors(deployment)
