"""Real workers run the Tryton example against a real Tryton server, whose tables must then match the shop's."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.types.json import Jsonb

from outbox_mail import emit
from outbox_mail.testing.command import CommandRunner
from outbox_mail.testing.deployment import Deployment
from tests.support.mock_apis.example_deployment import configure_example, count_deliveries
from tests.support.tryton import CUSTOMER, PASSWORD, SKUS, TEMPLATE, UNSALABLE_SKU, USER, LossyProxy, Sale, Tryton

pytestmark = pytest.mark.skipif(not TEMPLATE.exists(), reason="Tryton is not installed: run .ci/tryton")

WRITES = {"sale.sale.create", "sale.sale.write", "sale.sale.cancel"}


class Shop:
    """An application that changes an order and emits its event in one transaction."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self.event_count = 0
        connection.execute("CREATE TABLE orders (reference text PRIMARY KEY, is_cancelled boolean, lines jsonb)")

    def place(self, reference: str, skus: list[str] = SKUS[:2]) -> None:
        self._save("order.placed", reference, "INSERT INTO orders VALUES (%(reference)s, false, %(lines)s)", skus)

    def change(self, reference: str) -> None:
        sql = "UPDATE orders SET lines = %(lines)s WHERE reference = %(reference)s"
        self._save("order.changed", reference, sql, SKUS[1:4])

    def cancel(self, reference: str) -> None:
        sql = "UPDATE orders SET is_cancelled = true WHERE reference = %(reference)s"
        self._save("order.cancelled", reference, sql, [])

    def list_expected_sales(self) -> list[Sale]:
        orders = self._connection.execute("SELECT reference, is_cancelled, lines FROM orders")
        return sorted(
            (
                reference,
                "cancelled" if is_cancelled else "draft",
                [(line["sku"], line["quantity"], Decimal(line["price"])) for line in lines],
            )
            for reference, is_cancelled, lines in orders
        )

    def _save(self, event_type: str, reference: str, sql: str, skus: list[str]) -> None:
        self.event_count += 1
        # Each event has its own quantity, so that an event applied to the wrong sale or out of order shows.
        lines = [{"sku": sku, "quantity": self.event_count, "price": "19.90"} for sku in skus]
        with self._connection.transaction():
            self._connection.execute(sql, {"reference": reference, "lines": Jsonb(lines)})
            data = {"customer": CUSTOMER, "lines": lines}
            emit(
                self._connection,
                type=event_type,
                entity=("order", reference),
                data=data,
                requires=[("customer", CUSTOMER)],
            )


class Runbook:
    """Runs the commands of the runbook for a restored ERP, as the manual gives them."""

    def __init__(self, deployment: Deployment) -> None:
        page = (deployment.root / "docs/operations/runbooks.md").read_text()
        section = page.partition("\n## The ERP was restored from a backup\n")[2].partition("\n## ")[0]
        self._commands = re.findall(r"`outbox-mail events ([^`]*)`", section)
        self._deployment = deployment
        self._values = {"erp": "tryton"}

    def note_time(self, placeholder: str) -> None:
        [(now,)] = self._deployment.query("SELECT clock_timestamp()")
        self._values[placeholder] = now.isoformat()

    def run(self, beginning: str) -> str:
        """Run the command with the given beginning, and return its output."""
        [command] = [each for each in self._commands if each.startswith(beginning)]
        arguments = [self._values.get(word, word) for word in shlex.split(command)]
        if arguments[0] in {"replay", "requeue"}:
            arguments.append("--yes")
        return run_events_command(self._deployment, *arguments)


def run_events_command(deployment: Deployment, *arguments: str) -> str:
    names = ("OUTBOX_MAIL_DATABASE_URL", "OUTBOX_MAIL_DESTINATIONS")
    run = CommandRunner(**{name: deployment.environment[name] for name in names}, USER="ayse")
    result = run("events", *arguments)
    assert result.code == 0, result
    return result.out


@pytest.fixture(scope="module")
def tryton(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tryton]:
    server = Tryton(tmp_path_factory.mktemp("tryton"))
    server.start()
    try:
        server.create_master_data()
        yield server
    finally:
        server.stop()


@pytest.fixture
def proxy(tryton: Tryton) -> Iterator[LossyProxy]:
    with LossyProxy(tryton) as proxy:
        yield proxy
        proxy.shutdown()


@pytest.fixture
def shop(deployment: Deployment, connection: psycopg.Connection[Any], tryton: Tryton, proxy: LossyProxy) -> Shop:
    """A shop whose relay is running, and whose ERP has no sales. Each test starts its own workers."""
    tryton.query("DELETE FROM sale_line")
    tryton.query("DELETE FROM sale_sale")
    configure_example(deployment, "tryton", proxy)
    deployment.environment |= {"TRYTON_USER": USER, "TRYTON_PASSWORD": PASSWORD}
    deployment.start_relay()
    return Shop(connection)


def place_first_order(database_url: str, customer: str, reference: str) -> None:
    """Emit a new customer and their first order in one transaction."""
    order = {"customer": customer, "lines": [{"sku": SKUS[0], "quantity": 1, "price": "19.90"}]}
    with psycopg.connect(database_url) as connection:
        emit(connection, type="customer.registered", entity=("customer", customer), data={"name": customer})
        emit(connection, "order.placed", order, entity=("order", reference), requires=[("customer", customer)])


def wait_for_deliveries(deployment: Deployment, count: int) -> None:
    """Wait until there are ``count`` deliveries, and all are SENT or FAILED."""
    deployment.wait_until(
        lambda: (counts := count_deliveries(deployment)).keys() <= {"SENT", "FAILED"} and sum(counts.values()) == count
    )


def list_errors(deployment: Deployment) -> list[str]:
    rows = deployment.query("SELECT history -> -1 ->> 'text' FROM outbox_event_deliveries WHERE status = 'FAILED'")
    return sorted(message for (message,) in rows)


def assert_tryton_matches_shop(deployment: Deployment, tryton: Tryton, shop: Shop) -> None:
    wait_for_deliveries(deployment, shop.event_count)
    assert list_errors(deployment) == []
    assert tryton.read_sales() == shop.list_expected_sales()


def test_sales_follow_orders_across_an_expired_session(
    deployment: Deployment, tryton: Tryton, proxy: LossyProxy, shop: Shop
) -> None:
    deployment.start_worker()
    shop.place("A")
    shop.place("B")
    shop.place("large", SKUS)
    assert_tryton_matches_shop(deployment, tryton, shop)
    # Tryton labels a large response as gzip even if the request does not accept it.
    assert any(b"Content-Encoding: gzip" in response for response in proxy.responses)

    tryton.expire_sessions()
    shop.change("A")
    shop.cancel("B")
    shop.place("C")
    assert_tryton_matches_shop(deployment, tryton, shop)
    assert any(response.startswith(b"HTTP/1.1 401") for response in proxy.responses)


def test_lost_responses_create_no_duplicates(
    deployment: Deployment, tryton: Tryton, proxy: LossyProxy, shop: Shop
) -> None:
    proxy.lossy_methods = WRITES
    # After each lost response, the retry waits for the deadline.
    deployment.start_worker(OUTBOX_MAIL_SEND_DEADLINE_SECONDS="6")
    for reference in "ABCD":
        shop.place(reference)
        shop.change(reference)
    shop.cancel("A")
    shop.cancel("C")

    assert_tryton_matches_shop(deployment, tryton, shop)
    assert len(proxy.lost) == shop.event_count


def test_killed_worker_creates_no_duplicates(
    deployment: Deployment, tryton: Tryton, proxy: LossyProxy, shop: Shop
) -> None:
    deployment.start_beat(OUTBOX_MAIL_REAP_INTERVAL_SECONDS="1")
    proxy.lossy_methods, proxy.keeps_client_waiting = WRITES, True
    worker = deployment.start_worker()
    for action in (shop.place, shop.change, shop.cancel):
        action("A")
        deployment.wait_until(lambda: len(proxy.lost) == shop.event_count)
        worker.kill()
        worker.wait()
        # A lease short enough to wait for could also expire during a request on a busy machine.
        deployment.query(
            "UPDATE outbox_event_deliveries SET locked_at = now() - interval '1 hour' WHERE locked_at IS NOT NULL"
            " RETURNING id"
        )
        worker = deployment.start_worker()
        assert_tryton_matches_shop(deployment, tryton, shop)

    assert deployment.query("SELECT reap_count FROM outbox_event_deliveries") == [(1,)] * 3


def test_first_orders_follow_their_customers_despite_timeouts_and_a_killed_worker(
    deployment: Deployment, tryton: Tryton, proxy: LossyProxy, shop: Shop
) -> None:
    orders = [(f"new-{number}", f"first-{number}") for number in range(8)]
    proxy.slow_methods = {"party.party.create", "sale.sale.create"}
    proxy.hanging_method = "sale.sale.create"
    # The deadline outlasts a slow call. The lease expires by itself, because an early retry would miss its sale.
    deployment.environment |= {"OUTBOX_MAIL_SEND_DEADLINE_SECONDS": "10", "OUTBOX_MAIL_LEASE_SECONDS": "12"}
    deployment.start_beat(OUTBOX_MAIL_REAP_INTERVAL_SECONDS="1")
    worker = deployment.start_worker()

    with ThreadPoolExecutor(len(orders)) as pool:
        checkouts = [pool.submit(place_first_order, deployment.database_url, *order) for order in orders]
    for checkout in checkouts:
        checkout.result()
    deployment.wait_until(lambda: proxy.hanging_record or list_errors(deployment))
    worker.kill()
    worker.wait()
    deployment.start_worker()
    wait_for_deliveries(deployment, 2 * len(orders))

    assert list_errors(deployment) == []
    customers = tryton.query("SELECT name FROM party_party WHERE name LIKE 'new-%' ORDER BY name")
    assert customers == [(customer,) for customer, _ in orders]
    sales = tryton.query(
        "SELECT party.code, sale.reference FROM sale_sale AS sale JOIN party_party AS party ON party.id = sale.party"
    )
    assert sorted(sales) == orders
    # No order had to look up its customer.
    assert "party.party.search_read" not in proxy.methods

    timed_out = deployment.query(
        "SELECT event.entity_id FROM outbox_event_deliveries AS delivery"
        " JOIN outbox_events AS event ON event.id = delivery.event_id"
        " WHERE event.type = 'customer.registered' AND delivery.history::text LIKE '%http_504%'"
    )
    assert sorted(timed_out) == customers
    assert set(proxy.late_commits) == proxy.slow_methods
    interrupted = deployment.query(
        "SELECT event.entity_id FROM outbox_event_deliveries AS delivery"
        " JOIN outbox_events AS event ON event.id = delivery.event_id WHERE delivery.reap_count > 0"
    )
    assert proxy.hanging_record is not None
    assert (proxy.hanging_record["reference"],) in interrupted


def test_events_that_tryton_cannot_apply_become_dead_letters(
    deployment: Deployment, tryton: Tryton, shop: Shop
) -> None:
    deployment.start_worker()
    shop.place("A")
    assert_tryton_matches_shop(deployment, tryton, shop)
    tryton.query("UPDATE sale_sale SET state = 'confirmed'")

    shop.cancel("A")
    shop.place("B", ["unknown"])
    shop.place("C", [UNSALABLE_SKU])
    wait_for_deliveries(deployment, shop.event_count)

    confirmed, not_salable, unknown = list_errors(deployment)
    assert "its state is confirmed" in confirmed
    assert UNSALABLE_SKU in not_salable
    assert "no product.product with the code unknown" in unknown
    assert [sale[:2] for sale in tryton.read_sales()] == [("A", "confirmed")]


def skip_as_advised(deployment: Deployment) -> None:
    """Run the command that ``events show`` gives for the one blocking dead letter, if its data is wrong."""
    [(event_id,)] = deployment.query(
        "SELECT event_id::text FROM outbox_event_deliveries WHERE blocks AND status = 'FAILED'"
    )
    advice = run_events_command(deployment, "show", event_id)
    [command] = re.findall(r"outbox-mail events (skip .*)", advice)
    run_events_command(deployment, *shlex.split(command))


@pytest.mark.parametrize("correction", ["change", "cancel"])
def test_order_that_was_rejected_for_its_data_is_repaired(
    correction: str, deployment: Deployment, tryton: Tryton, shop: Shop
) -> None:
    deployment.start_worker()
    shop.place("A", ["mistyped"])
    wait_for_deliveries(deployment, 1)

    getattr(shop, correction)("A")
    skip_as_advised(deployment)
    wait_for_deliveries(deployment, 2)

    assert count_deliveries(deployment) == {"FAILED": 1, "SENT": 1}
    if correction == "cancel":
        assert tryton.read_sales() == []
        return
    assert tryton.read_sales() == shop.list_expected_sales()

    # Neither the skipped event nor a replay creates a second sale, and later events reach the first.
    run_events_command(deployment, "replay", "tryton", "--reason", "test", "--yes")
    wait_for_deliveries(deployment, 2)
    run_events_command(deployment, "requeue", "--error-code", "skipped", "--reason", "test", "--yes")
    shop.cancel("A")
    assert_tryton_matches_shop(deployment, tryton, shop)


def test_customer_who_was_rejected_for_their_data_is_repaired(
    deployment: Deployment, connection: psycopg.Connection[Any], tryton: Tryton, shop: Shop
) -> None:
    deployment.start_worker()
    emit(connection, "customer.registered", {"name": "Ada\nLovelace"}, entity=("customer", "ada"))
    wait_for_deliveries(deployment, 1)

    emit(connection, "customer.changed", {"name": "Ada Lovelace"}, entity=("customer", "ada"))
    emit(connection, "customer.changed", {"name": "Ada King"}, entity=("customer", "ada"))
    skip_as_advised(deployment)
    wait_for_deliveries(deployment, 3)

    assert tryton.query("SELECT name FROM party_party WHERE code = 'ada'") == [("Ada King",)]


def emit_order(connection: psycopg.Connection[Any], type_: str, reference: str, customer: str, sku: str) -> None:
    emit(
        connection,
        type_,
        {"customer": customer, "lines": [{"sku": sku, "quantity": 1, "price": "19.90"}]},
        entity=("order", reference),
        requires=[("customer", customer), ("product", sku)],
        replaces=["order.placed", "order.changed"] if type_ == "order.changed" else None,
    )


def emit_stock_level(connection: psycopg.Connection[Any], sku: str, quantity: int) -> None:
    emit(connection, "stock.counted", {"quantity": quantity}, entity=("product", sku), replaces=["stock.counted"])


def test_application_alone_corrects_a_rejected_customer_order_and_stock_level(
    deployment: Deployment, connection: psycopg.Connection[Any], tryton: Tryton, shop: Shop
) -> None:
    mug, plate = SKUS[-2:]
    deployment.start_worker()
    emit_stock_level(connection, mug, 5)
    wait_for_deliveries(deployment, 1)

    emit(connection, "customer.registered", {"name": "Grace\nHopper"}, entity=("customer", "grace"))
    emit_order(connection, "order.placed", "first", "grace", mug)
    emit_order(connection, "order.placed", "mistyped", CUSTOMER, UNSALABLE_SKU)
    emit(connection, "order.cancelled", {}, entity=("order", "mistyped"))
    emit_stock_level(connection, mug, -1)
    deployment.wait_until(lambda: len(list_errors(deployment)) == 3)

    # While all three are rejected, other orders arrive, even for the product whose stock level was rejected.
    emit_order(connection, "order.placed", "other-mug", CUSTOMER, mug)
    emit_order(connection, "order.placed", "other-plate", CUSTOMER, plate)
    deployment.wait_until(lambda: count_deliveries(deployment) == {"SENT": 3, "FAILED": 3, "PENDING": 2})
    assert [reference for reference, _, _ in tryton.read_sales()] == ["other-mug", "other-plate"]

    replaces = ["customer.registered", "customer.changed"]
    emit(connection, "customer.changed", {"name": "Grace Hopper"}, entity=("customer", "grace"), replaces=replaces)
    emit_order(connection, "order.changed", "mistyped", CUSTOMER, plate)
    emit_stock_level(connection, mug, 4)
    wait_for_deliveries(deployment, 11)

    price = Decimal("19.90")
    assert tryton.read_sales() == [
        ("first", "draft", [(mug, 1, price)]),
        ("mistyped", "cancelled", [(plate, 1, price)]),
        ("other-mug", "draft", [(mug, 1, price)]),
        ("other-plate", "draft", [(plate, 1, price)]),
    ]
    assert tryton.query(
        "SELECT party.name, sale.reference FROM party_party AS party"
        " LEFT JOIN sale_sale AS sale ON sale.party = party.id WHERE party.code = 'grace'"
    ) == [("Grace Hopper", "first")]
    assert tryton.read_inventories() == [(mug, 5, "done"), (mug, 4, "done")]
    failures = deployment.query("SELECT error_code FROM outbox_event_deliveries WHERE status = 'FAILED'")
    assert failures == [("replaced",)] * 3
    # Every operator action is recorded in the audit log.
    assert deployment.query("SELECT action FROM outbox_journal") == []


def test_application_alone_corrects_a_rejected_invoice(
    deployment: Deployment, connection: psycopg.Connection[Any], tryton: Tryton, shop: Shop
) -> None:
    entity = ("order", "paid")
    order = {"customer": CUSTOMER, "lines": [{"sku": SKUS[0], "quantity": 1, "price": "19.90"}]}
    deployment.start_worker()
    emit(connection, "order.placed", order, entity=entity)
    emit(connection, "order.paid", {"amount": "19.90"}, entity=entity)
    wait_for_deliveries(deployment, 2)
    [error] = list_errors(deployment)
    assert "Invoice Address" in error

    order["billing_address"] = {"city": "Izmir"}
    replaces = ["order.placed", "order.changed"]
    emit(connection, "order.changed", order, entity=entity, replaces=replaces, retries=["order.paid"])
    deployment.wait_until(lambda: count_deliveries(deployment) == {"SENT": 3})

    [(reference, city, amount)] = tryton.query(
        "SELECT invoice.description, address.city, CAST(line.unit_price AS TEXT) FROM account_invoice AS invoice"
        " JOIN party_address AS address ON address.id = invoice.invoice_address"
        " JOIN account_invoice_line AS line ON line.invoice = invoice.id"
    )
    assert (reference, city, Decimal(amount)) == ("paid", "Izmir", Decimal("19.90"))
    assert deployment.query("SELECT action FROM outbox_journal") == []


def test_order_gets_the_product_that_was_deleted_and_created_again(
    deployment: Deployment, connection: psycopg.Connection[Any], tryton: Tryton, shop: Shop
) -> None:
    product = ("product", "TEA-7")
    order = {"customer": CUSTOMER, "lines": [{"sku": "TEA-7", "quantity": 1, "price": "19.90"}]}
    replaces = ["product.created", "product.changed"]
    deployment.start_worker()
    emit(connection, "product.created", {"name": "Black tea"}, entity=product)
    wait_for_deliveries(deployment, 1)

    # One transaction queues them all at once, as an outage does.
    with connection.transaction():
        emit(connection, "order.placed", order, entity=("order", "first"), after=[product])
        emit(connection, "product.deleted", {}, entity=product, replaces=replaces, after=[("order", "first")])
        emit(connection, "product.created", {"name": "Green tea"}, entity=product)
        emit(connection, "order.placed", order, entity=("order", "second"), after=[product])
    wait_for_deliveries(deployment, 5)

    assert list_errors(deployment) == []
    assert tryton.query(
        "SELECT sale.reference, template.name, product.active FROM sale_sale AS sale"
        " JOIN sale_line AS line ON line.sale = sale.id JOIN product_product AS product ON product.id = line.product"
        " JOIN product_template AS template ON template.id = product.template ORDER BY sale.reference"
    ) == [("first", "Black tea", False), ("second", "Green tea", True)]
    assert deployment.query("SELECT action FROM outbox_journal") == []


@pytest.mark.parametrize("damaged", [False, True], ids=["paused in time", "paused after damage"])
def test_runbook_recovers_from_a_restore_that_reuses_ids(
    damaged: bool, deployment: Deployment, tryton: Tryton, shop: Shop, tmp_path: Path
) -> None:
    runbook = Runbook(deployment)
    deployment.start_worker()
    shop.place("old")
    assert_tryton_matches_shop(deployment, tryton, shop)
    runbook.note_time("BACKUP")
    tryton.back_up(backup := tmp_path / "backup.sqlite")
    shop.change("old")
    for reference in ("A", "open"):
        shop.place(reference)
        assert_tryton_matches_shop(deployment, tryton, shop)
    if not damaged:
        shop.cancel("A")
        assert_tryton_matches_shop(deployment, tryton, shop)
    reused_id = tryton.find_sale_id("A")

    runbook.note_time("RESTORE")
    tryton.restore(backup)
    shop.place("B")
    wait_for_deliveries(deployment, shop.event_count)
    assert tryton.find_sale_id("B") == reused_id
    if damaged:
        # Nothing reveals the restore, so one event reaches B's sale and another finds no sale.
        shop.cancel("A")
        shop.change("open")
        wait_for_deliveries(deployment, shop.event_count)
        assert tryton.query("SELECT reference FROM sale_sale WHERE state = 'cancelled'") == [("B",)]
        assert len(list_errors(deployment)) == 1

    runbook.run("pause")
    shop.change("B")
    shop.cancel("open")
    shop.place("C")
    sent = json.loads(runbook.run("list --destination"))["messages"]
    ids = json.loads(runbook.run("ids list erp --since"))["ids"]
    assert sorted(each["entity"][1] for each in ids if each["remote_id"] == str(reused_id)) == ["A", "B"]
    assert [each["type"] for each in sent if each["type"] != "order.placed"] == ["order.cancelled"] * damaged
    if damaged:
        # The two lists lead the operator to the sale that was cancelled by mistake.
        tryton.call("sale.sale.draft", [reused_id])
    runbook.run("replay erp --since")
    runbook.run("requeue")
    runbook.run("resume")

    assert_tryton_matches_shop(deployment, tryton, shop)
    assert "order:" not in runbook.run("ids list erp --stale")
