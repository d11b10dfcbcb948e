"""The snippets of the guides to syncing, the models that they assume, and their ERP."""

import re
import sys
from collections.abc import Iterator
from dataclasses import replace
from email.message import Message
from importlib import import_module
from pathlib import Path
from typing import Any

import httpx2
import pytest

from outbox_mail.testing.syncs import SyncResult, run_sync
from tests.support.guides import GUIDES
from tests.support.mock_apis.rest_erp import MockRestErp
from tests.support.mock_apis.server import Request, Response


def rename_package(text: str) -> str:
    """Rename the guide's package, because other tests import packages named "shop"."""
    return re.sub(r'\bshop(?=\.\w|")', "guide_shop", text)


_PAGE_NAMES = (
    "keep-an-erp-in-step",
    "adapt-a-sync",
    "sync-in-batches",
    "receive-an-erps-changes",
    "sync-for-many-tenants",
    "operate-a-sync",
)
PAGES = rename_package("".join((GUIDES / f"{name}.md").read_text() for name in _PAGE_NAMES))
SNIPPETS = dict(re.findall(r"<!-- tested: ([\w-]+) -->\n```\w+\n(.*?)```", PAGES, re.DOTALL))
MODELS = """
import os
from sqlalchemy import Boolean, Column, ForeignKey, Integer, Table, Text, create_engine, make_url
from sqlalchemy.orm import declarative_base, relationship, sessionmaker

url = make_url(os.environ["SHOP_DATABASE_URL"])
engine = create_engine(url.set(drivername="postgresql+psycopg"))
Session, Base = sessionmaker(engine), declarative_base()

class Owned:
    id = Column(Integer, primary_key=True)
    tenant_id = Column(Text)

class Named(Owned):
    name = Column(Text)
    archived = Column(Boolean, default=False)

class Customer(Named, Base):
    __tablename__ = "shop_customer"

class Brand(Named, Base):
    __tablename__ = "shop_brand"

class Tag(Named, Base):
    __tablename__ = "shop_tag"

product_tags = Table(
    "shop_product_tag",
    Base.metadata,
    Column("product_id", ForeignKey("shop_product.id")),
    Column("tag_id", ForeignKey(Tag.id)),
)

class Product(Named, Base):
    __tablename__ = "shop_product"
    brand_id = Column(ForeignKey(Brand.id))
    brand = relationship(Brand)
    tags = relationship(Tag, secondary=product_tags)

class Order(Owned, Base):
    __tablename__ = "shop_order"
    customer_id = Column(Integer)
    status = Column(Text, default="open")
    lines = relationship("Line", cascade="all, delete-orphan")

class Line(Owned, Base):
    __tablename__ = "shop_line"
    order_id = Column(ForeignKey(Order.id))
    product_id = Column(Integer)
    quantity = Column(Integer)

class Payment(Owned, Base):
    __tablename__ = "shop_payment"
    order_id = Column(Integer)
    cents = Column(Integer)
"""


class GuideErp(MockRestErp):
    """The mock ERP, which keeps the guide's payments as invoices."""

    def handle(self, request: Request) -> Response:
        return super().handle(replace(request, path=request.path.replace("/payments", "/invoices")))

    def answer(self, request: httpx2.Request) -> httpx2.Response:
        """Answer a request without the network."""
        headers = Message()
        for name, value in request.headers.items():
            headers[name] = value
        fields = request.url.params.multi_items()
        response = self.handle(Request(request.method, request.url.path, fields, headers, request.content))
        return httpx2.Response(response.status, json=response.body, headers=response.headers)

    def run(self, sync: Any, **options: Any) -> SyncResult:
        """Deliver the Sync's events to this ERP."""
        return run_sync(sync, **{"transport": self.answer, "url": f"{self.origin}/api/"} | options)

    def get(self, table: str, reference: object) -> dict[str, Any]:
        """Return the only record that has a reference."""
        [record] = self.find(table, reference)
        return record


class GuideShop:
    """The guide's SQLAlchemy application."""

    def __init__(self, erp: GuideErp, folder: Path) -> None:
        self.erp, self.folder = erp, folder
        self.models = import_module("guide_shop.models")
        self.module = import_module("guide_shop.erp")
        self.sync = self.module.erp
        self.models.Base.metadata.create_all(self.models.engine)

    def use(self, sync: Any) -> None:
        """Replace the guide's first Sync and its triggers."""
        self.sync = sync
        with self.models.Session.begin() as session:
            sync.install(session)

    def save(self, kind: str, id_: int, **fields: Any) -> None:
        """Create or change a row. An order's ``lines`` are pairs of a product and a quantity."""
        if "lines" in fields:
            fields["lines"] = [self.models.Line(product_id=each, quantity=count) for each, count in fields["lines"]]
        with self.models.Session.begin() as session:
            session.merge(getattr(self.models, kind.title())(id=id_, **fields))

    def place_first_order(self, *, name: str = "Ada", quantity: int = 2, **fields: Any) -> None:
        self.save("customer", 7, name=name, **fields)
        self.save("product", 1, name="Tea", **fields)
        self.save("order", 42, customer_id=7, lines=[(1, quantity)], **fields)

    def run(self, **options: Any) -> SyncResult:
        return self.erp.run(self.sync, **options)

    def run_snippet(self, name: str, **names: Any) -> dict[str, Any]:
        """Run a snippet with the names of the guide's modules, and return the names that it leaves."""
        namespace = vars(self.models) | vars(self.module) | names
        exec(SNIPPETS[name], namespace)
        return namespace


def list_outcomes(result: SyncResult) -> dict[str, str]:
    return {f"{row.kind} {row.reference}": row.outcome for row in result.rows}


def write_package(folder: Path, **modules: str) -> None:
    (package := folder / "guide_shop").mkdir(parents=True)
    for name, code in {"__init__": "", "erp_api": SNIPPETS["api"], **modules}.items():
        (package / f"{name}.py").write_text(code)


@pytest.fixture
def guide_shop(database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[GuideShop]:
    write_package(folder := tmp_path / "project", models=MODELS, erp=SNIPPETS["sqlalchemy"])
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("SHOP_DATABASE_URL", database_url)
    with GuideErp() as erp:
        shop = GuideShop(erp, folder)
        yield shop
    shop.models.Base.metadata.drop_all(shop.models.engine)
    shop.models.engine.dispose()
    for name in [name for name in sys.modules if name.startswith("guide_shop")]:
        del sys.modules[name]
