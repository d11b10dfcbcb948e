"""The application of the sync recipes in released manuals, which runs their modules in a real relay and worker."""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from outbox_mail import EventStatus, get_event_statuses
from tests.support.deployment import Deployment
from tests.support.mock_apis.example_deployment import SECRETS, redirect_to_mock
from tests.support.mock_apis.rest_erp import MockRestErp


def read_snippets(language: str, checkout: Path) -> list[str]:
    """Return the guide's code blocks. The package is renamed, because other tests import packages named "shop"."""
    page = re.sub(r"\bshop(?=\.\w)", "synced_shop", (checkout / "docs/how-to/keep-an-erp-in-step.md").read_text())
    return re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)


DESTINATIONS = """
[destinations.erp]
url = "https://erp.example/api/"
call = "synced_shop.erp:send"
headers = { Authorization = "env:ERP_AUTHORIZATION" }
events = ["*.sync"]
"""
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
    customer_id = Column(ForeignKey(Customer.id))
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


def list_recipe_modules(
    checkout: Path, *, search_delay_seconds: float = 0, postpone_seconds: float = 1
) -> dict[str, str]:
    """Return the modules of 0.8.0's guide. Only its two waits are shortened."""
    rows, listeners, _, _, erp, _, syncing = read_snippets("python", checkout)
    assert "search_delay_seconds = 5" in erp
    assert "30 if failing else 5" in syncing
    return {
        "rows": rows,
        "listeners": listeners,
        "erp": erp.replace("search_delay_seconds = 5", f"search_delay_seconds = {search_delay_seconds}"),
        "syncing": syncing.replace("30 if failing else 5", str(postpone_seconds)),
    }


def list_released_modules(checkout: Path) -> dict[str, str]:
    """Return the modules of 0.7.0's guide, whose application calls ``sync_order()`` and the like itself."""
    sync, rows, _, erp, load, _ = read_snippets("python", checkout)
    return {"sync": sync, "rows": rows, "erp": erp.replace("PostponeEvent(30,", "PostponeEvent(1,"), "load": load}


class Shop:
    """The guide's application. Until ``start()``, its events queue up as they do in an outage."""

    def __init__(self, deployment: Deployment, erp: MockRestErp, package: Path) -> None:
        self.deployment, self.erp, self.package = deployment, erp, package
        self.models = import_module("synced_shop.models")
        self.models.Base.metadata.create_all(self.models.engine)
        self._is_released = (package / "sync.py").exists()
        import_module("synced_shop.sync" if self._is_released else "synced_shop.listeners")

    def start(self) -> None:
        self.deployment.start("relay.standalone")

    def save(self, kind: str, id_: int, **fields: Any) -> None:
        """Create or change a row. An order's ``lines`` are pairs of a product and a quantity."""
        if "lines" in fields:
            fields["lines"] = [self.models.Line(product_id=each, quantity=count) for each, count in fields["lines"]]
        with self.models.Session.begin() as session:
            row = session.merge(getattr(self.models, kind.title())(id=id_, **fields))
            if self._is_released:
                session.flush()
                getattr(sys.modules["synced_shop.sync"], f"sync_{kind}")(session, row)

    def pay(self, order_id: int, cents: int) -> None:
        with self.models.Session() as session:
            paid_cents = session.get(self.models.Order, order_id).paid_cents
        self.save("order", order_id, paid_cents=paid_cents + cents)

    def place_first_order(self, quantity: int = 2) -> None:
        self.save("customer", 7)
        self.save("product", 1)
        self.save("order", 42, customer_id=7, lines=[(1, quantity)])

    def add_shared_products(self, ids: range) -> None:
        """Create products in both the shop and the ERP, without events."""
        for id_ in ids:
            self.deployment.query("INSERT INTO shop_product VALUES (%s, 'A name', false) RETURNING id", [id_])
            self.erp.add("products", reference=str(id_), name="A name")

    def sync_everything(self) -> None:
        import_module("synced_shop.load" if self._is_released else "synced_shop.syncing").sync_everything()

    def list_unsent(self) -> list[str]:
        """Return the events that are neither sent nor replaced, as "ENTITY_TYPE [ERROR_CODE]"."""
        sql = """SELECT concat_ws(' ', e.entity_type, d.error_code)
            FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id
            WHERE e.routed_at IS NULL OR d.status <> 'SENT' AND d.error_code IS DISTINCT FROM 'replaced'"""
        return sorted(each for (each,) in self.deployment.query(sql))

    def wait_for(self, *unsent: str) -> None:
        self.deployment.wait_until(lambda: self.list_unsent() == sorted(unsent))

    def count_events(self, kind: str, id_: int) -> int:
        sql = "SELECT count(*) FROM outbox_events WHERE entity_type = %s AND entity_id = %s"
        return self.deployment.query(sql, [kind, str(id_)])[0][0]

    def get_status(self, kind: str, id_: int) -> EventStatus:
        with self.models.Session() as session:
            [status] = get_event_statuses(session, entities=[(kind, id_)], latest=True)
        return status

    def read_erp_order(self) -> tuple[str, list[tuple[int, int]], list[int]]:
        """Return the status, lines and invoiced amounts of the ERP's only order."""
        tables = self.erp.tables
        [order] = tables["orders"].values()
        assert tables["customers"][order["customer"]]["reference"] == "7"
        assert all(each["order"] == order["id"] for each in tables["invoices"].values())
        return order["status"], self._read_erp_lines(order), [each["cents"] for each in tables["invoices"].values()]

    def describe_rows(self) -> list[str]:
        """Return a line for each of the shop's rows. A cancelled order arrives even if its contents are rejected."""
        found = []
        with self.models.Session() as session:
            for model in (self.models.Customer, self.models.Product):
                found += [
                    f"{model.__name__.lower()}s {row.id} {row.name} {row.archived}" for row in session.query(model)
                ]
            for order in session.query(self.models.Order):
                lines = sorted((line.product_id, line.quantity) for line in order.lines)
                contents = "" if order.status == "cancelled" else f"{order.customer_id} {lines}"
                found.append(f"orders {order.id} {order.status} {order.paid_cents} {contents}")
        return sorted(found)

    def describe_records(self) -> list[str]:
        """Return a line for each of the ERP's records, in the format of ``describe_rows()``."""
        tables, _ = self.erp.back_up()
        found = [
            f"{table} {record['reference']} {record['name']} {record['archived']}"
            for table in ("customers", "products")
            for record in tables[table].values()
        ]
        for order in tables["orders"].values():
            customer = order["customer"] and tables["customers"][order["customer"]]["reference"]
            contents = "" if order["status"] == "cancelled" else f"{customer} {self._read_erp_lines(order)}"
            cents = sum(each["cents"] for each in tables["invoices"].values() if each["order"] == order["id"])
            found.append(f"orders {order['reference']} {order['status']} {cents} {contents}")
        return sorted(found)

    def _read_erp_lines(self, order: dict[str, Any]) -> list[tuple[int, int]]:
        products = self.erp.tables["products"]
        return [(int(products[line["product"]]["reference"]), line["quantity"]) for line in order["lines"]]


def write_modules(package: Path, **modules: str) -> None:
    for name, code in modules.items():
        (package / f"{name}.py").write_text(code)


@pytest.fixture
def open_shop(deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Shop]]:
    """A function that installs the given modules, and returns the shop. Its options are added to the destination."""

    def open_(modules: dict[str, str], **options: float) -> Shop:
        (package := tmp_path / "project/synced_shop").mkdir(parents=True)
        write_modules(package, __init__="", models=MODELS, **modules)
        monkeypatch.syspath_prepend(package.parent)
        monkeypatch.setenv("SHOP_DATABASE_URL", deployment.database_url)
        erp = stack.enter_context(MockRestErp())
        destinations = DESTINATIONS + "".join(f"{name} = {value}\n" for name, value in options.items())
        (file := tmp_path / "destinations.toml").write_text(redirect_to_mock(destinations, "erp", erp))
        deployment.environment |= SECRETS | {
            "OUTBOX_MAIL_DESTINATIONS": str(file),
            "SHOP_DATABASE_URL": deployment.database_url,
        }
        deployment.root = package.parent
        shop = Shop(deployment, erp, package)
        stack.callback(shop.models.engine.dispose)
        return shop

    with ExitStack() as stack:
        yield open_
    for name in [name for name in sys.modules if name.startswith("synced_shop")]:
        del sys.modules[name]
