"""The shop's tables, which ``tryton.py`` syncs."""

import os
from decimal import Decimal
from typing import Any

import psycopg
from sqlalchemy import JSON, ForeignKey, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(os.environ["SHOP_DATABASE_URL"]))
Session = sessionmaker(engine)


class Base(DeclarativeBase):
    """The base class of the shop's models."""


class Customer(Base):
    """A customer, who is a party in Tryton."""

    __tablename__ = "customers"
    code: Mapped[str] = mapped_column(primary_key=True)
    name: Mapped[str]
    is_archived: Mapped[bool] = mapped_column(default=False)


class Product(Base):
    """A product."""

    __tablename__ = "products"
    code: Mapped[str] = mapped_column(primary_key=True)
    name: Mapped[str]
    is_archived: Mapped[bool] = mapped_column(default=False)


class StockLevel(Base):
    """The last count of a product's stock."""

    __tablename__ = "stock_levels"
    product_code: Mapped[str] = mapped_column(primary_key=True)
    quantity: Mapped[int]


class Order(Base):
    """An order, which is a sale in Tryton. A guest's order has no customer."""

    __tablename__ = "orders"
    reference: Mapped[str] = mapped_column(primary_key=True)
    customer_code: Mapped[str | None]
    lines: Mapped[list[dict[str, Any]]] = mapped_column(JSON)
    """Each line has a ``sku``, a ``quantity`` and a ``price``."""
    billing_address: Mapped[dict[str, str] | None] = mapped_column(JSON)
    is_cancelled: Mapped[bool] = mapped_column(default=False)


class Payment(Base):
    """A payment, which is an invoice in Tryton."""

    __tablename__ = "payments"
    reference: Mapped[str] = mapped_column(primary_key=True)
    order_reference: Mapped[str] = mapped_column(ForeignKey(Order.reference))
    amount: Mapped[Decimal]
