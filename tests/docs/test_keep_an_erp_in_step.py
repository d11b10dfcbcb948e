"""The modules in the guide to syncing run in a real relay and worker, against a mock ERP."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import pytest

from outbox_mail.events.retention import apply_event_retention
from outbox_mail.outbox.signals import Signals
from outbox_mail.testing.api_functions import run_api_function
from outbox_mail.testing.deployment import Deployment
from tests.support.commands import InProcessRunner
from tests.support.guides import GUIDES
from tests.support.mock_apis.example_deployment import SECRETS, count_deliveries, redirect_to_mock
from tests.support.mock_apis.rest_erp import MockRestErp
from tests.support.mock_apis.server import Request, Response
from tests.support.tiers import defer_further_cases

# Other tests import packages named "shop".
PAGE = re.sub(r"\bshop(?=\.\w)", "synced_shop", (GUIDES / "keep-an-erp-in-step.md").read_text())
SYNC, ROWS, DJANGO_ROWS, ERP, LOAD, UNIT_TEST = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
[DESTINATIONS] = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
[REPLAY] = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)

MODELS = """
import os
import psycopg
from sqlalchemy import Boolean, Column, ForeignKey, Integer, Text, create_engine
from sqlalchemy.orm import declarative_base, relationship, sessionmaker

engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(os.environ["SHOP_DATABASE_URL"]))
Session, Base = sessionmaker(engine), declarative_base()

class Named:
    id = Column(Integer, primary_key=True)
    name = Column(Text, default="A name")
    archived = Column(Boolean, default=False)

class Customer(Named, Base):
    __tablename__ = "shop_customer"

class Product(Named, Base):
    __tablename__ = "shop_product"

class Order(Base):
    __tablename__ = "shop_order"
    id = Column(Integer, primary_key=True)
    customer_id = Column(ForeignKey(Customer.id), default=7)
    status = Column(Text, default="open")
    paid_cents = Column(Integer, default=0)
    lines = relationship("Line", cascade="all, delete-orphan")

class Line(Base):
    __tablename__ = "shop_line"
    id = Column(Integer, primary_key=True)
    order_id = Column(ForeignKey(Order.id))
    product_id = Column(ForeignKey(Product.id))
    quantity = Column(Integer)
"""
DJANGO_MODELS = """
from django.db import models

class Customer(models.Model):
    name = models.TextField()
    archived = models.BooleanField(default=False)

class Product(models.Model):
    name = models.TextField()
    archived = models.BooleanField(default=False)

class Order(models.Model):
    customer = models.ForeignKey(Customer, models.PROTECT)
    status = models.TextField()
    paid_cents = models.IntegerField()

class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE, related_name="lines")
    product = models.ForeignKey(Product, models.PROTECT)
    quantity = models.IntegerField()
"""
DJANGO_SETTINGS = """
import os
from django.apps import AppConfig
from psycopg.conninfo import conninfo_to_dict

class Shop(AppConfig):
    name, label = "synced_shop", "shop"

options = conninfo_to_dict(os.environ["SHOP_DATABASE_URL"])
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}}
INSTALLED_APPS = ["synced_shop.settings.Shop"]
"""
DJANGO_CHECKOUT = """
from django.db import connection, transaction
from synced_shop import rows, models, sync

with transaction.atomic():
    sync.sync_customer(connection, models.Customer.objects.create(id=7, name="Ada"))
    sync.sync_product(connection, models.Product.objects.create(id=1, name="Tea"))
    order = models.Order.objects.create(id=42, customer_id=7, status="cancelled", paid_cents=500)
    order.lines.create(product_id=1, quantity=2)
    assert rows.read_row("order", "42")
    sync.sync_order(connection, order)
assert rows.read_row("order", "43") is None
assert connection.connection is None
"""


class Shop:
    """The guide's application. Until ``start()``, its events queue up as they do in an outage."""

    def __init__(self, deployment: Deployment, erp: MockRestErp, package: Path) -> None:
        self.deployment, self.erp, self.package = deployment, erp, package
        self.models, self._sync = import_module("synced_shop.models"), import_module("synced_shop.sync")
        self.models.Base.metadata.create_all(self.models.engine)

    def start(self) -> None:
        self.deployment.start("relay.standalone")

    def save(self, kind: str, id_: int, *, emits: bool = True, **fields: Any) -> None:
        """Create or change a row. An order's ``lines`` are pairs of a product and a quantity."""
        if "lines" in fields:
            fields["lines"] = [self.models.Line(product_id=each, quantity=count) for each, count in fields["lines"]]
        with self.models.Session.begin() as session:
            row = session.merge(getattr(self.models, kind.title())(id=id_, **fields))
            session.flush()
            if emits:
                getattr(self._sync, f"sync_{kind}")(session, row)

    def place_first_order(self, quantity: int = 2, *, emits: bool = True) -> None:
        self.save("customer", 7, emits=emits)
        self.save("product", 1, emits=emits)
        self.save("order", 42, lines=[(1, quantity)], emits=emits)

    def wait_for(self, *unsent: str) -> None:
        """Wait until the events that are neither sent nor replaced are these, given as "ENTITY_TYPE [ERROR_CODE]"."""
        sql = """SELECT concat_ws(' ', e.entity_type, d.error_code)
            FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id
            WHERE e.routed_at IS NULL OR d.status <> 'SENT' AND d.error_code IS DISTINCT FROM 'replaced'"""
        self.deployment.wait_until(lambda: sorted(each for (each,) in self.deployment.query(sql)) == sorted(unsent))

    def read_erp_order(self) -> tuple[str, list[tuple[int, int]], list[int]]:
        """Return the status, lines and invoiced amounts of the ERP's only order."""
        tables = self.erp.tables
        [order] = tables["orders"].values()
        assert tables["customers"][order["customer"]]["reference"] == "7"
        assert all(each["order"] == order["id"] for each in tables["invoices"].values())
        lines = [(int(tables["products"][each["product"]]["reference"]), each["quantity"]) for each in order["lines"]]
        return order["status"], lines, [each["cents"] for each in tables["invoices"].values()]


def write_modules(package: Path, **modules: str) -> None:
    for name, code in modules.items():
        (package / f"{name}.py").write_text(code)


@pytest.fixture
def shop(deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    (package := tmp_path / "project/synced_shop").mkdir(parents=True)
    impatient = ERP.replace("PostponeEvent(30,", "PostponeEvent(1,")
    write_modules(package, __init__="", models=MODELS, sync=SYNC, rows=ROWS, erp=impatient, load=LOAD)
    monkeypatch.syspath_prepend(package.parent)
    monkeypatch.setenv("SHOP_DATABASE_URL", deployment.database_url)
    with MockRestErp() as erp:
        (file := tmp_path / "destinations.toml").write_text(redirect_to_mock(DESTINATIONS, "erp", erp))
        deployment.environment |= SECRETS | {
            "OUTBOX_MAIL_DESTINATIONS": str(file),
            "SHOP_DATABASE_URL": deployment.database_url,
        }
        deployment.root = package.parent
        shop = Shop(deployment, erp, package)
        yield shop
    shop.models.engine.dispose()
    for name in [name for name in sys.modules if name.startswith("synced_shop")]:
        del sys.modules[name]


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
    assert shop.read_erp_order() == ("open", [(1, 2)], [0])


def test_order_waits_for_a_rejected_customer_only_if_the_customer_is_new(shop: Shop) -> None:
    shop.start()
    shop.save("customer", 7, name="")
    shop.save("product", 1)
    shop.save("order", 42, lines=[(1, 2)])
    shop.wait_for("customer http_422", "order")

    shop.save("customer", 7, name="Ada")
    shop.wait_for()
    assert shop.read_erp_order() == ("open", [(1, 2)], [])

    shop.save("customer", 7, name="")
    shop.save("order", 42, lines=[(1, 2), (1, 3)])
    shop.wait_for("customer http_422")
    assert shop.read_erp_order() == ("open", [(1, 2), (1, 3)], [])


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


def test_paid_order_arrives_although_its_product_and_customer_were_archived_in_an_outage(shop: Shop) -> None:
    shop.place_first_order()
    shop.save("order", 42, paid_cents=500)
    shop.save("product", 1, archived=True)
    shop.save("customer", 7, archived=True)

    shop.start()
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 2)], [500])
    assert [each["archived"] for each in shop.erp.tables["products"].values()] == [True]


def test_earlier_event_waits_for_a_product_that_only_a_later_event_requires(shop: Shop) -> None:
    shop.place_first_order()
    shop.save("product", 2, name="")
    shop.save("order", 42, lines=[(2, 1)])
    shop.start()
    shop.wait_for("product http_422", "order event_postponed", "order")

    shop.save("product", 2, name="Tea")
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(2, 1)], [])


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


def test_load_can_be_repeated_and_restores_what_a_clerk_deleted(shop: Shop) -> None:
    sync_everything = import_module("synced_shop.load").sync_everything
    shop.place_first_order(emits=False)
    shop.start()
    for _ in range(2):
        sync_everything()
        shop.wait_for()
    assert (shop.erp.counts["POST"], shop.erp.counts["PATCH"]) == (3, 0)

    shop.erp.tables["orders"].clear()
    shop.erp.tables["products"].clear()
    shop.save("order", 42)
    shop.wait_for("order event_postponed")
    sync_everything()
    shop.wait_for()

    assert shop.read_erp_order() == ("open", [(1, 2)], [])


def test_replay_restores_records_whose_first_events_were_removed(shop: Shop, connection) -> None:
    shop.place_first_order()
    shop.start()
    shop.wait_for()
    apply_event_retention(connection, Signals(), sent_days=0, failed_days=0, batch_size=10, archive=False)
    assert count_deliveries(shop.deployment) == {}
    shop.save("order", 42, paid_cents=500, status="cancelled")
    shop.save("product", 1)
    shop.save("customer", 7)
    shop.wait_for()
    shop.erp.reset()

    names = ("OUTBOX_MAIL_DATABASE_URL", "OUTBOX_MAIL_DESTINATIONS")
    run = InProcessRunner(**{name: shop.deployment.environment[name] for name in names}, USER="ayse")
    assert run(*shlex.split(REPLAY)[1:], "--yes").code == 0
    shop.wait_for()

    assert shop.read_erp_order() == ("cancelled", [(1, 2)], [500])


@pytest.mark.parametrize("seed", defer_further_cases(range(6), keep=1))
def test_erp_equals_the_shop_after_random_edits_and_their_corrections(shop: Shop, seed: int) -> None:
    random = Random(seed)
    names, lines = {("customer", 7): "A name", ("product", 1): "A name"}, [(1, 2)]
    shop.place_first_order()
    for step in range(40):
        if step == 20:
            shop.start()
            shop.deployment.wait_until(lambda: shop.erp.counts["POST"])
        if random.random() < 0.5:
            entity = random.choice([("customer", 7), *(("product", id_) for id_ in range(1, 6))])
            names[entity] = random.choice(["", f"Name {step}"])
            shop.save(*entity, name=names[entity])
        else:
            lines = [(id_, random.randrange(4)) for kind, id_ in names if kind == "product" and random.random() < 0.6]
            shop.save("order", 42, lines=lines)

    if not all(quantity for _, quantity in lines):
        lines = [(id_, quantity or 1) for id_, quantity in lines]
        shop.save("order", 42, lines=lines)
    for entity in [entity for entity, name in names.items() if not name]:
        names[entity] = "Corrected"
        shop.save(*entity, name="Corrected")
    shop.wait_for()

    assert shop.read_erp_order() == ("open", sorted(lines), [])
    assert sorted(names.items()) == sorted(
        ((kind, int(record["reference"])), record["name"])
        for kind in ("customer", "product")
        for record in shop.erp.tables[f"{kind}s"].values()
    )


def test_missing_row_is_refused_without_a_request(shop: Shop) -> None:
    result = run_api_function(import_module("synced_shop.erp").send, type="order.sync", entity=("order", 42))

    assert result.outcome == "failed"
    assert result.error.code == "event_refused"


def test_reading_a_row_releases_the_connection(shop: Shop) -> None:
    shop.place_first_order()

    assert import_module("synced_shop.rows").read_row("order", "42")["lines"] == [(1, 2)]
    assert shop.models.engine.pool.checkedout() == 0


def test_django_application_syncs_an_order(shop: Shop) -> None:
    sync = SYNC.replace("order.lines", "order.lines.all()")
    write_modules(shop.package, models=DJANGO_MODELS, settings=DJANGO_SETTINGS, rows=DJANGO_ROWS, sync=sync)
    shop.deployment.environment["DJANGO_SETTINGS_MODULE"] = "synced_shop.settings"

    shop.start()
    subprocess.run(
        [sys.executable, "-c", DJANGO_CHECKOUT], env=shop.deployment.environment, cwd=shop.package.parent, check=True
    )
    shop.wait_for()

    assert shop.read_erp_order() == ("cancelled", [(1, 2)], [500])


@pytest.mark.usefixtures("shop")
def test_example_test_passes() -> None:
    exec(f"{UNIT_TEST}\ntest_existing_customer_is_updated()", {})
