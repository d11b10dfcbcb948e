"""The shop of the ``sync_batches`` benchmark, which both the benchmark and its worker import."""

import os
from typing import Any, Final

from sqlalchemy import Column, ForeignKey, Integer, create_engine
from sqlalchemy.orm import declarative_base, sessionmaker

from outbox_mail.events import EventRefusedError
from outbox_mail.sync import Api, Kind, Ref, Sync

ROWS_PER_REQUEST: Final = 100
Base: Any = declarative_base()


class Product(Base):
    """A product with a price."""

    __tablename__ = "shop_product"
    id = Column(Integer, primary_key=True)
    cents = Column(Integer)


class Order(Base):
    """An order for one product."""

    __tablename__ = "shop_order"
    id = Column(Integer, primary_key=True)
    product_id = Column(ForeignKey(Product.id))


class ShopApi(Api):
    """Calls an API that answers for each row of a bulk request."""

    references_per_search = ROWS_PER_REQUEST
    search_delay_seconds = 0

    def fetch(self, kind: str, remote_id: str) -> Any:
        """Return a record."""
        return self.client.get(f"{kind}s/{remote_id}").json()

    def search(self, kind: str, references: list[str]) -> Any:
        """Return the records that have these references."""
        return self.client.get(f"{kind}s", params={"references": ",".join(references)}).json()

    def create(self, kind: str, fields: dict[str, Any]) -> Any:
        """Create a record."""
        return self.client.post(f"{kind}s", json=fields).json()["id"]

    def update(self, kind: str, record: dict[str, Any], changes: dict[str, Any]) -> None:
        """Change a record."""
        self.client.patch(f"{kind}s/{record['id']}", json=changes)

    def update_many(self, kind: str, updates: list[tuple[dict[str, Any], dict[str, Any]]]) -> list[Any]:
        """Change several records."""
        body = [{"id": record["id"], **changes} for record, changes in updates]
        return [error and EventRefusedError(error) for error in self.client.patch(f"{kind}s", json=body).json()]


def build_sync(database_url: str, batch_size: int) -> tuple[Sync, Any]:
    """Return the shop's Sync and its sessionmaker."""
    sessions = sessionmaker(create_engine(database_url.replace("postgresql:", "postgresql+psycopg:")))
    kinds = [
        Kind("product", Product, lambda row: {"cents": row.cents}, priority="bulk", batch_size=batch_size),
        Kind("order", Order, lambda row: {"product": Ref("product", row.product_id)}),
    ]
    return Sync("erp", ShopApi, kinds, sessions=sessions), sessions


if "SHOP_BATCH_SIZE" in os.environ:
    erp, _ = build_sync(os.environ["OUTBOX_MAIL_DATABASE_URL"], int(os.environ["SHOP_BATCH_SIZE"]))
