"""``doctor`` finds the relationships and tables that a kind reads, but whose changes no trigger reports."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Column, ForeignKey, Integer, Table, Text, text
from sqlalchemy.orm import declarative_base, object_session, relationship

from outbox_mail.operations.doctor import Severity
from outbox_mail.operations.doctor.syncs import check_syncs
from outbox_mail.sync import Kind, Sync
from outbox_mail.sync.capture.installation import restore_triggers
from outbox_mail.sync.reads.unlisted import find_unlisted_reads
from tests.support.erp_shop import Erp, build_sessions

Base = declarative_base()


class Country(Base):
    __tablename__ = "country"
    id = Column(Integer, primary_key=True)


class Brand(Base):
    __tablename__ = "brand"
    id = Column(Integer, primary_key=True)
    country_id = Column(ForeignKey(Country.id))
    country = relationship(Country, lazy="joined")


class Tag(Base):
    __tablename__ = "tag"
    id = Column(Integer, primary_key=True)


class Variant(Base):
    __tablename__ = "variant"
    id = Column(Integer, primary_key=True)
    product_id = Column(ForeignKey("product.id"))
    product = relationship("Product", back_populates="variants")


class Product(Base):
    __tablename__ = "product"
    id = Column(Integer, primary_key=True)
    name = Column(Text)
    brand_id = Column(ForeignKey(Brand.id))
    maker_id = Column(ForeignKey(Brand.id))
    brand = relationship(Brand, foreign_keys=brand_id, lazy="selectin")
    maker = relationship(Brand, foreign_keys=maker_id)
    variants = relationship(Variant, back_populates="product")
    tags = relationship(Tag, secondary="product_tag", lazy="dynamic")


Table("product_tag", Base.metadata, Column("product_id", ForeignKey(Product.id)), Column("tag_id", ForeignKey(Tag.id)))


@pytest.fixture
def sessions(connection, database_url: str) -> Iterator[Any]:
    made = build_sessions(database_url)
    Base.metadata.create_all(made.kw["bind"])
    with made.begin() as session:
        session.execute(text("CREATE TABLE rate (percent int)"))
        brand, maker = Brand(country=Country()), Brand(country=Country())
        session.add_all([Product(id=1, name="broken"), Product(id=2, brand=brand, maker=maker, variants=[Variant()])])
    yield made
    made.kw["bind"].dispose()


def build_sync(sessions: Any, read: Any, **listed: Any) -> Sync:
    def describe(product: Product) -> dict[str, Any]:
        if product.name == "broken":
            object_session(product).execute(text("SELECT 1 / 0"))
        return {"value": str(read(product))}

    return Sync("erp", Erp, [Kind("product", Product, describe, **listed)], sessions=sessions)


def read_rate(product: Product) -> object:
    return object_session(product).scalar(text("SELECT percent FROM rate"))


def test_sqlalchemy_reads(sessions) -> None:
    def find(read: Any, **listed: Any) -> tuple[set[str], set[str]]:
        source = build_sync(sessions, read, **listed).source
        return find_unlisted_reads(source, source.kinds["product"])

    nothing = (set(), set())
    assert find(lambda product: product.name) == nothing
    assert find(lambda product: product.brand) == ({"brand"}, set())
    assert find(lambda product: product.brand, related=["brand"]) == nothing
    assert find(lambda product: product.maker, related=["brand"]) == ({"maker"}, set())
    assert find(lambda product: product.maker.country, related=["maker"]) == ({"maker.country"}, set())
    assert find(lambda product: product.brand.country, related=["brand.country"]) == nothing
    assert find(lambda product: product.variants[0].product.name, children=["variants"]) == nothing
    assert find(lambda product: product.tags.all()) == ({"tags"}, set())
    assert find(lambda product: product.tags.all(), related=["tags"]) == nothing
    assert find(read_rate) == (set(), {"rate"})


def test_doctor_names_the_relationship_and_the_table(sessions) -> None:
    sync = build_sync(sessions, lambda product: [product.brand, read_rate(product)])
    restore_triggers(sync.source)
    config = SimpleNamespace(name="erp", events=["sync.erp.*"])

    relationships, tables = check_syncs({"erp": SimpleNamespace(function=sync)}, {"erp": config})

    assert relationships.level is tables.level is Severity.WARNING
    assert relationships.found.endswith(": brand")
    assert tables.found.endswith(": rate")


def test_rows_are_read_in_the_context_of_a_synced_account(sessions, connection) -> None:
    entered = []
    kind = Kind("product", Product, lambda product: {"brand": str(product.brand)})
    options = {"account_context": lambda name: nullcontext(entered.append(name)), "account_setting": "app.tenant"}
    source = Sync("erp", Erp, [kind], sessions=sessions, **options).source
    assert find_unlisted_reads(source, kind).paths == set()
    connection.execute(
        """INSERT INTO outbox_event_remote_ids (entity_type, entity_id, destination, remote_id, seq, sync_state)
        VALUES ('product', 'oak' || chr(31) || '2', 'erp', 'R1', 1, '{}')"""
    )

    assert find_unlisted_reads(source, kind).paths == {"brand"}
    assert entered == ["oak"]


def test_django_reads(connection, database_url: str) -> None:
    command = [sys.executable, "-m", "tests.support.django_sync.reads_case", database_url]

    result = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr
    assert "passed" in result.stdout
