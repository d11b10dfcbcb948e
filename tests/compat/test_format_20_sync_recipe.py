"""The sync recipe that users copied from the manual of 0.8.0 still runs in a real relay and worker."""

import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path

import pytest
from sqlalchemy import update

from outbox_mail.constants import Priority
from outbox_mail.events.retention import apply_event_retention
from outbox_mail.outbox.signals import Signals
from outbox_mail.testing.api_functions import run_api_function
from tests.support.commands import InProcessRunner
from tests.support.mock_apis.example_deployment import count_deliveries
from tests.support.mock_apis.rest_erp import INCOMPLETE_NAME, MockRestErp
from tests.support.mock_apis.server import Request, Response
from tests.support.synced_shop import (
    Shop,
    list_recipe_modules,
    open_shop,
    read_snippets,
    write_modules,
)

__all__ = ["open_shop"]

DJANGO_MODELS = """
from django.db import models

class Customer(models.Model):
    name = models.TextField()
    archived = models.BooleanField(default=False)

class Product(models.Model):
    name = models.TextField()
    archived = models.BooleanField(default=False)

class Order(models.Model):
    customer = models.ForeignKey(Customer, models.PROTECT, null=True)
    status = models.TextField()
    paid_cents = models.IntegerField()

class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE, related_name="lines")
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.IntegerField()

class OpenOrder(Order):
    class Meta:
        proxy = True
"""
DJANGO_SETTINGS = """
import os
from django.apps import AppConfig
from psycopg.conninfo import conninfo_to_dict

class Shop(AppConfig):
    name, label = "synced_shop", "shop"

    def ready(self):
        import synced_shop.listeners

options = conninfo_to_dict(os.environ["SHOP_DATABASE_URL"])
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}}
INSTALLED_APPS = ["synced_shop.settings.Shop"]
"""
DJANGO_PREAMBLE = """
import django
django.setup()
from django.db import connection, transaction
from synced_shop import models, syncing
"""
DJANGO_CHECKOUT = """
with transaction.atomic():
    models.Customer.objects.create(id=7, name="Ada")
    models.Product.objects.create(id=1, name="?")
    order = models.Order.objects.create(id=42, customer_id=7, status="open", paid_cents=500)
    order.lines.create(product_id=1, quantity=2)
    order.lines.create(product_id=1, quantity=3)
"""
DJANGO_CORRECTION = """
with transaction.atomic():
    models.Product(id=1, name="Tea").save()
"""
DJANGO_CHANGES = """
with transaction.atomic():
    models.Line.objects.get(quantity=3).delete()
    models.Order.objects.create(id=43, status="open", paid_cents=0)
"""
DJANGO_MOVE = """
with transaction.atomic():
    line = models.Line.objects.get()
    line.order_id = 43
    line.save()
"""
DJANGO_PROXY = """
with transaction.atomic():
    models.OpenOrder(id=43, status="cancelled", paid_cents=0).save()
"""
DJANGO_RACE = """
import threading, time
def pay():
    with transaction.atomic():
        models.Order(id=42, customer_id=7, status="open", paid_cents=900).save()
with transaction.atomic():
    models.Line.objects.create(order_id=42, product_id=1, quantity=4)
    (payment := threading.Thread(target=pay)).start()
    with connection.cursor() as cursor:
        while not cursor.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount and payment.is_alive():
            time.sleep(0.01)
    models.Order.objects.get(id=42).save()
payment.join()
assert models.Order.objects.get(id=42).paid_cents == 900
"""
DJANGO_NIGHT = """
models.Customer.objects.update(name="Ada King")
syncing.sync_everything()
assert connection.connection is None
"""


@pytest.fixture
def shop(open_shop, format_20_release: Path) -> Shop:
    return open_shop(list_recipe_modules(format_20_release))


def build_runner(shop: Shop) -> InProcessRunner:
    names = ("OUTBOX_MAIL_DATABASE_URL", "OUTBOX_MAIL_DESTINATIONS")
    return InProcessRunner(**{name: shop.deployment.environment[name] for name in names}, USER="ayse")


def run_python(shop: Shop, *arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], env=shop.deployment.environment, cwd=shop.package.parent, check=True)


def fail_once(shop: Shop, method: str, path: str, response: Response) -> None:
    def handle(request: Request) -> Response:
        if (request.method, request.path) != (method, path):
            return MockRestErp.handle(shop.erp, request)
        del shop.erp.handle
        return response

    shop.erp.handle = handle


def test_rejected_order_arrives_with_its_payment_once_corrected(shop: Shop) -> None:
    shop.start()
    shop.place_first_order(quantity=0)
    shop.wait_for("order http_422")
    shop.save("order", 42, paid_cents=500)
    shop.wait_for("order http_422")
    assert not shop.erp.tables["orders"]

    shop.save("order", 42, lines=[(1, 2)])
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 2)], [500])

    shop.save("order", 42, paid_cents=0)
    shop.wait_for()
    assert shop.read_erp_order() == ("open", [(1, 2)], [500, -500])


def test_order_waits_for_a_rejected_customer_only_if_the_customer_is_new(shop: Shop) -> None:
    shop.start()
    shop.save("customer", 7, name="")
    shop.save("product", 1)
    shop.save("order", 42, customer_id=7, lines=[(1, 2)])
    shop.wait_for("customer http_422", "order")

    shop.save("customer", 7, name="Ada")
    shop.wait_for()
    assert shop.read_erp_order() == ("open", [(1, 2)], [])

    shop.save("customer", 7, name="")
    shop.save("order", 42, lines=[(1, 2), (1, 3)])
    shop.wait_for("customer http_422")
    assert shop.read_erp_order() == ("open", [(1, 2), (1, 3)], [])


@pytest.mark.release
def test_order_that_is_placed_cancelled_and_edited_in_an_outage_is_cancelled(shop: Shop) -> None:
    shop.place_first_order()
    shop.save("order", 42, status="cancelled")
    shop.save("order", 42, lines=[(1, 3)])

    shop.start()
    shop.wait_for()

    assert shop.read_erp_order() == ("cancelled", [(1, 3)], [])
    assert shop.erp.counts["PATCH"] == 1
    assert shop.deployment.query(
        "SELECT e.seq FROM outbox_events e JOIN outbox_event_deliveries d ON d.event_id = e.id WHERE d.status <> 'SENT'"
    ) == [(2,)]


@pytest.mark.release
def test_paid_order_arrives_although_its_product_and_customer_were_archived_in_an_outage(shop: Shop) -> None:
    shop.place_first_order()
    shop.save("order", 42, paid_cents=500)
    shop.save("product", 1, archived=True)
    shop.save("customer", 7, archived=True)

    shop.start()
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 2)], [500])
    assert [each["archived"] for each in shop.erp.tables["products"].values()] == [True]


@pytest.mark.release
def test_earlier_event_waits_for_a_product_that_only_a_later_event_requires(shop: Shop) -> None:
    shop.place_first_order()
    shop.save("product", 2, name="")
    shop.save("order", 42, lines=[(2, 1)])
    shop.start()
    shop.deployment.wait_until(lambda: "was postponed at" in build_runner(shop)("doctor").out)
    # A status has the reason while the delay lasts, but not once the event is due again.
    reason = "erp postponed the event by 1 s: erp does not have product 2 yet"
    shop.deployment.wait_until(
        lambda: reason in [wait.error_detail for wait in shop.get_status("order", 42).waiting_for]
    )
    # The postponements do not keep syncing a product that the ERP rejects.
    assert shop.count_events("product", 2) <= 2

    shop.save("product", 2, name="Tea")
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(2, 1)], [])


@pytest.mark.release
@pytest.mark.parametrize("was_created", [True, False])
def test_row_that_changes_between_two_attempts_is_created_once(shop: Shop, was_created: bool) -> None:
    def fail_first_order(request: Request) -> Response:
        response = MockRestErp.handle(shop.erp, request)
        if (request.method, request.path) != ("POST", "/api/orders"):
            return response
        del shop.erp.handle
        if not was_created:
            shop.erp.tables["orders"].clear()
        shop.save("order", 42, lines=[(1, 3)])
        return Response(500)

    shop.erp.handle = fail_first_order
    shop.place_first_order()
    shop.start()
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 3)], [])
    assert shop.erp.counts["reused key"] == (0 if was_created else 1)


@pytest.mark.release
def test_order_is_not_created_again_after_a_call_that_failed_later(open_shop, format_20_release: Path) -> None:
    shop = open_shop(list_recipe_modules(format_20_release, search_delay_seconds=4))
    shop.erp.search_delay_seconds, shop.erp.remembers_keys = 4, False
    fail_once(shop, "POST", "/api/invoices", Response(500))
    shop.place_first_order()
    shop.save("order", 42, paid_cents=500)

    shop.start()
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 2)], [500])


@pytest.mark.release
@pytest.mark.parametrize("cause", ["line", "lock", "product", "invoice"])
def test_cancellation_arrives_whatever_else_is_rejected(shop: Shop, cause: str) -> None:
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    if cause == "product":
        shop.save("product", 2, name="")
        shop.save("order", 42, lines=[(2, 1)])
        shop.wait_for("product http_422", "order")
    elif cause == "lock":
        shop.erp.handle = lambda request: (
            Response(423) if b"lines" in request.body else MockRestErp.handle(shop.erp, request)
        )
        shop.save("order", 42, lines=[(1, 3)])
        shop.wait_for("order http_423")
    else:
        shop.save("order", 42, **({"lines": [(1, 0)]} if cause == "line" else {"paid_cents": 10**6}))
        shop.wait_for("order http_422")

    shop.save("order", 42, status="cancelled")

    shop.deployment.wait_until(lambda: shop.read_erp_order() == ("cancelled", [(1, 2)], []))
    shop.wait_for(*{"line": [], "lock": [], "product": ["product http_422"], "invoice": ["order http_422"]}[cause])


@pytest.mark.release
def test_read_only_order_is_reopened_before_it_is_edited(shop: Shop) -> None:
    shop.erp.has_read_only_records = True
    shop.place_first_order()
    shop.save("order", 42, status="cancelled")
    shop.start()
    shop.wait_for()

    shop.save("order", 42, status="open", lines=[(1, 3)], paid_cents=500)
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 3)], [500])


@pytest.mark.release
@pytest.mark.parametrize("entity", [("customer", 7), ("product", 1)], ids=["customer", "product"])
def test_correction_releases_only_the_rejected_orders(shop: Shop, entity: tuple[str, int]) -> None:
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    shop.save(*entity, name=INCOMPLETE_NAME)
    shop.wait_for()
    shop.save("order", 43, customer_id=7, lines=[(1, 1)])
    shop.wait_for("order http_422")
    events_of_sent_order = shop.count_events("order", 42)

    shop.save(*entity, name="Corrected")
    shop.wait_for()

    assert shop.describe_records() == shop.describe_rows()
    assert shop.count_events("order", 42) == events_of_sent_order


@pytest.mark.release
def test_order_of_120_lines_takes_five_requests_and_a_guests_order_arrives(shop: Shop) -> None:
    shop.add_shared_products(range(1, 121))
    shop.save("order", 42, lines=[(id_, 1) for id_ in range(1, 121)])

    shop.start()
    shop.wait_for()

    assert shop.describe_records() == shop.describe_rows()
    assert shop.erp.counts.total() == 5


@pytest.mark.release
def test_orders_restore_all_the_products_that_a_clerk_deleted_at_once(open_shop, format_20_release: Path) -> None:
    shop = open_shop(list_recipe_modules(format_20_release, postpone_seconds=600))
    shop.add_shared_products(range(1, 4))
    shop.erp.tables["products"].clear()
    shop.save("order", 42, lines=[(1, 1), (2, 1), (3, 1)])

    shop.start()
    shop.deployment.wait_until(lambda: len(shop.erp.tables["products"]) == 3)

    assert shop.deployment.query("SELECT DISTINCT priority FROM outbox_events WHERE entity_type = 'product'") == [
        (Priority.HIGH,)
    ]


@pytest.mark.release
def test_listener_emits_for_every_kind_of_change_and_follows_savepoints(shop: Shop) -> None:
    models = shop.models
    shop.place_first_order()
    changes = [
        lambda session: setattr(session.query(models.Line).one(), "quantity", 5),
        lambda session: session.add(models.Line(order_id=42, product_id=1, quantity=1)),
        lambda session: session.delete(session.query(models.Line).filter_by(quantity=1).one()),
        lambda session: setattr(session.get(models.Order, 42), "lines", []),
    ]
    for count, change in enumerate(changes, start=2):
        with models.Session.begin() as session:
            change(session)
        assert shop.count_events("order", 42) == count

    with models.Session.begin() as session:
        session.get(models.Customer, 7).name = "Ada"
        savepoint = session.begin_nested()
        session.add(models.Product(id=2))
        session.flush()
        savepoint.rollback()
        session.begin_nested()  # The commit ends this savepoint.
    assert (shop.count_events("customer", 7), shop.count_events("product", 2)) == (2, 0)


@pytest.mark.release
def test_moved_line_syncs_both_orders(shop: Shop) -> None:
    shop.place_first_order()

    with shop.models.Session.begin() as session:
        session.add(shop.models.Order(id=43))
        session.flush()
        session.add(shop.models.Line(product_id=1, quantity=1))  # In a cart.
        session.query(shop.models.Line).filter_by(quantity=2).one().order_id = "43"

    assert (shop.count_events("order", 42), shop.count_events("order", 43)) == (2, 2)


@pytest.mark.release
def test_new_line_and_payment_do_not_deadlock(shop: Shop) -> None:
    shop.place_first_order()

    with ThreadPoolExecutor(1) as pool, shop.models.Session.begin() as session:
        session.add(shop.models.Line(order_id=42, product_id=1, quantity=1))
        session.flush()
        payment = pool.submit(shop.save, "order", 42, paid_cents=500)
        shop.deployment.wait_until(lambda: shop.deployment.query("SELECT FROM pg_locks WHERE NOT granted"))
        session.get(shop.models.Order, 42).status = "confirmed"

    payment.result()
    assert shop.count_events("order", 42) == 4


@pytest.mark.release
def test_archived_product_stays_archived_if_its_new_name_is_rejected(shop: Shop) -> None:
    shop.save("product", 1, archived=True)
    shop.start()
    shop.wait_for()

    shop.save("product", 1, name="")
    shop.wait_for("product http_422")

    assert shop.describe_records() == ["products 1 A name True"]


def test_nightly_sync_catches_a_bulk_update_and_restores_what_a_clerk_deleted(
    shop: Shop, format_20_release: Path
) -> None:
    nightly, _ = read_snippets("sh", format_20_release)
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    shop.erp.counts.clear()
    shop.sync_everything()
    shop.wait_for()
    assert shop.erp.counts == {"GET": 1 + 1 + 3}

    with shop.models.Session.begin() as session:
        session.execute(update(shop.models.Customer).values(name="Ada"))
    assert shop.list_unsent() == []
    shop.erp.tables["orders"].clear()
    shop.erp.tables["products"].clear()
    run_python(shop, *shlex.split(nightly)[1:])
    shop.wait_for()

    assert shop.describe_records() == shop.describe_rows()


@pytest.mark.release
def test_synced_row_reads_as_sent_after_retention(shop: Shop, connection) -> None:
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    shop.save("order", 42, lines=[(1, 0)])
    shop.wait_for("order http_422")
    discard = ("events", "discard", str(shop.get_status("order", 42).event_id), "--destination", "erp")
    assert build_runner(shop)(*discard, "--reason", "mistake").code == 0
    shop.save("order", 42, lines=[(1, 3)])
    shop.deployment.wait_until(lambda: shop.get_status("order", 42).state == "sent")

    apply_event_retention(connection, Signals(), sent_days=0, failed_days=30, batch_size=10, archive=False)

    assert count_deliveries(shop.deployment) == {"FAILED": 1}
    assert [shop.get_status(*entity).state for entity in [("order", 42), ("customer", 7)]] == ["sent", "sent"]


@pytest.mark.release
def test_replay_restores_records_whose_first_events_were_removed(
    shop: Shop, connection, format_20_release: Path
) -> None:
    _, replay = read_snippets("sh", format_20_release)
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    apply_event_retention(connection, Signals(), sent_days=0, failed_days=0, batch_size=10, archive=False)
    assert count_deliveries(shop.deployment) == {}
    shop.save("order", 42, paid_cents=500, status="cancelled")
    shop.wait_for()
    shop.erp.restore()

    assert build_runner(shop)(*shlex.split(replay)[1:], "--yes").code == 0
    shop.wait_for()

    assert shop.read_erp_order() == ("cancelled", [(1, 2)], [500])


@pytest.mark.release
def test_missing_row_is_refused_without_a_request(shop: Shop) -> None:
    result = run_api_function(import_module("synced_shop.erp").send, type="order.sync", entity=("order", 42))

    assert result.outcome == "failed"
    assert result.error.code == "event_refused"


@pytest.mark.release
def test_connection_is_released_before_each_request(shop: Shop) -> None:
    shop.place_first_order()
    checked_out = []

    class Erp(import_module("synced_shop.erp").Erp):
        def search(self, *_):
            checked_out.append(shop.models.engine.pool.checkedout())
            return []

        def write(self, *_):
            checked_out.append(shop.models.engine.pool.checkedout())
            return {"id": 901}

    result = run_api_function(lambda event, client: Erp(event, client).run(), type="order.sync", entity=("order", 42))

    assert (result.outcome, checked_out) == ("sent", [0, 0])


@pytest.mark.release
def test_django_application_syncs_every_save(shop: Shop, format_20_release: Path) -> None:
    rows, listeners = read_snippets("python", format_20_release)[2:4]
    write_modules(shop.package, models=DJANGO_MODELS, settings=DJANGO_SETTINGS, rows=rows, listeners=listeners)
    shop.deployment.environment["DJANGO_SETTINGS_MODULE"] = "synced_shop.settings"
    shop.start()

    run_python(shop, "-c", DJANGO_PREAMBLE + DJANGO_CHECKOUT)
    shop.wait_for("order http_422")
    for code in (DJANGO_CORRECTION, DJANGO_CHANGES, DJANGO_MOVE, DJANGO_PROXY, DJANGO_RACE, DJANGO_NIGHT):
        run_python(shop, "-c", DJANGO_PREAMBLE + code)
        shop.wait_for()
        assert shop.describe_records() == shop.describe_rows()


@pytest.mark.usefixtures("shop")
def test_example_test_passes(format_20_release: Path) -> None:
    unit_test = read_snippets("python", format_20_release)[5]
    exec(f"{unit_test}\ntest_existing_customer_is_updated()", {})
