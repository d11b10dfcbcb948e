"""The store of ``capture_history.py`` in SQLAlchemy, with writers for plain and for async sessions."""

import asyncio
from contextlib import contextmanager

from sqlalchemy import Column, ForeignKey, Integer, Table, Text, create_engine, delete, select, text, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, declarative_base, relationship, sessionmaker

from outbox_mail.sync import Sync
from tests.support.capture_history import build_kinds

Base = declarative_base()
product_tags = Table(
    "store_product_tags",
    Base.metadata,
    Column("product_id", ForeignKey("store_product.id", ondelete="CASCADE"), primary_key=True),
    Column("tag_id", ForeignKey("store_tag.id", ondelete="CASCADE"), primary_key=True),
)


class Brand(Base):
    __tablename__ = "shared_brand"
    id = Column(Integer, primary_key=True)
    name = Column(Text)


class Tag(Base):
    __tablename__ = "store_tag"
    id = Column(Integer, primary_key=True)
    name = Column(Text)
    products = relationship("Product", secondary=product_tags, back_populates="tags")


class Product(Base):
    __tablename__ = "store_product"
    id = Column(Integer, primary_key=True)
    name = Column(Text)
    brand_id = Column(ForeignKey(Brand.id, ondelete="SET NULL"))
    brand = relationship(Brand)
    tags = relationship(Tag, secondary=product_tags, back_populates="products")


class Order(Base):
    __tablename__ = "store_order"
    id = Column(Integer, primary_key=True)
    status = Column(Text)
    lines = relationship("Line", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "store_line"
    id = Column(Integer, primary_key=True)
    order_id = Column(ForeignKey(Order.id, ondelete="CASCADE"))
    product_id = Column(ForeignKey(Product.id, ondelete="SET NULL"))
    quantity = Column(Integer)
    product = relationship(Product)


class Payment(Base):
    __tablename__ = "store_payment"
    id = Column(Integer, primary_key=True)
    order_id = Column(ForeignKey(Order.id, ondelete="CASCADE"))
    cents = Column(Integer)


KINDS = build_kinds(Product, Tag, Order, Payment)
_MODELS = {each.__name__.lower(): each for each in (Brand, Tag, Product, Order, Line, Payment)}


def create_store_engine(database_url, driver, create=create_engine):
    return create(database_url.replace("postgresql:", f"postgresql+{driver}:"))


def build_sync(api, engine):
    return Sync("erp", api, KINDS, sessions=sessionmaker(engine))


def create_tables(sync, engine):
    with engine.begin() as connection:
        Base.metadata.create_all(connection)
        sync.install(connection)


@contextmanager
def open_async_writer(database_url, driver):
    engine = create_store_engine(database_url, driver, create_async_engine)
    with asyncio.Runner() as runner:
        try:
            yield AsyncSessionWriter(engine, runner)
        finally:
            runner.run(engine.dispose())


class SessionWriter:
    """Writes through sessions that the Sync has never heard of."""

    def __init__(self, engine):
        self._engine = engine

    @contextmanager
    def begin(self, _account, *, commits):
        with Session(self._engine) as self._session:
            yield
            if commits:
                self._session.commit()

    def execute(self, sql):
        result = self._run(lambda session: session.execute(text(sql)))
        return result.all() if result.returns_rows else []

    def save(self, model, id_, fields):
        self._run(lambda session: session.merge(_MODELS[model](id=id_, **fields)))

    def delete(self, model, id_):
        self._run(lambda session: session.delete(session.get(_MODELS[model], id_)))

    def set_members(self, model, id_, member, ids):
        def set_members(session):
            members = session.scalars(select(_MODELS[member]).where(_MODELS[member].id.in_(ids))).all()
            setattr(session.get(_MODELS[model], id_), f"{member}s", members)

        self._run(set_members)

    def update_all(self, model, ids, fields):
        statement = update(_MODELS[model]).where(_MODELS[model].id.in_(ids)).values(fields)
        self._run(lambda session: session.execute(statement))

    def delete_all(self, model, ids):
        self._run(lambda session: session.execute(delete(_MODELS[model]).where(_MODELS[model].id.in_(ids))))

    def upsert(self, model, ids, fields):
        statement = insert(_MODELS[model]).values([{"id": id_, **fields} for id_ in ids])
        self._run(lambda session: session.execute(statement.on_conflict_do_update(index_elements=["id"], set_=fields)))

    def _run(self, function):
        return _call_and_flush(self._session, function)


class AsyncSessionWriter(SessionWriter):
    """Makes the same writes on an async engine."""

    def __init__(self, engine, runner: asyncio.Runner):
        super().__init__(engine)
        self._runner = runner

    @contextmanager
    def begin(self, _account, *, commits):
        self._session = AsyncSession(self._engine)
        try:
            yield
            if commits:
                self._runner.run(self._session.commit())
        finally:
            self._runner.run(self._session.close())

    def _run(self, function):
        return self._runner.run(self._session.run_sync(_call_and_flush, function))


def _call_and_flush(session, function):
    result = function(session)
    session.flush()
    # The next statement may change these objects' rows without the session's knowledge.
    session.expunge_all()
    return result
