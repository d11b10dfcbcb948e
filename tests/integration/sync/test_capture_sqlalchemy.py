"""A Sync's triggers see the changes to SQLAlchemy models, however the models and their sessions are configured."""

from contextlib import contextmanager
from contextvars import ContextVar

import pytest
from sqlalchemy import Column, ForeignKey, Integer, Text, create_engine, delete, event, text, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session, declarative_base, relationship, sessionmaker, with_loader_criteria
from sqlalchemy.sql.expression import UpdateBase

from outbox_mail import InvalidRequestError
from outbox_mail.sync import Kind, Sync
from outbox_mail.sync.capture.drain import Drain
from tests.support.memory_erp import MemoryErp
from tests.support.sqlalchemy_store import KINDS, Base, Brand, Line, Order, Payment, Product, Tag


@pytest.fixture
def engine(database_url):
    engine = create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    yield engine
    engine.dispose()


@pytest.fixture
def erp(database_url):
    return MemoryErp(database_url)


def start(erp, engine, kinds=KINDS, *, sessions=None, destination="erp"):
    sync = Sync(destination, erp.api, kinds, sessions=sessions or sessionmaker(engine))
    with engine.begin() as connection:
        kinds[0].model.metadata.create_all(connection)
        sync.install(connection)
    return sync


def write(engine, *changes):
    """Execute statements and save objects in a plain session, which no Sync knows of."""
    with Session(engine) as session:
        for each in changes:
            (session.execute if isinstance(each, UpdateBase) else session.merge)(each)
        session.commit()


def build_first_order():
    product = Product(id=1, name="Tea", brand=Brand(id=1, name="Rize"), tags=[Tag(id=1, name="hot")])
    return Order(id=1, lines=[Line(id=1, quantity=2, product=product)])


def test_every_kind_of_write_reaches_the_erp(erp, engine):
    sync = start(erp, engine)
    upsert = insert(Product).values(id=1).on_conflict_do_update(index_elements=["id"], set_={"name": "Mate"})
    steps = [
        (build_first_order(), "product", "tags", ["hot"]),
        (Product(id=1, tags=[Tag(id=2, name="new")]), "product", "tags", ["new"]),
        (Tag(id=1, products=[Product(id=1)]), "product", "tags", ["hot", "new"]),
        (update(Tag).values(name="old"), "product", "tags", ["old", "old"]),
        (upsert, "tag", "products", ["Mate"]),
        (Brand(id=1, name="Assam"), "order", "lines", [[2, "Mate", "Assam"]]),
        (delete(Brand), "product", "brand", None),
        (Payment(id=1, order_id=1, cents=5), "payment", "cents", 5),
        (delete(Order), "payment", "cents", None),
    ]

    for change, kind, field, value in steps:
        write(engine, change)
        erp.run(sync)
        assert erp.read(kind, field).get("1") == value
    assert sync.catch_up().emitted == 0


def test_watched_save_makes_no_further_query(erp, engine):
    def list_statements(id_):
        statements = []
        with engine.connect() as connection:
            event.listen(connection, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
            write(connection, Order(id=id_, lines=[Line(quantity=number) for number in range(5)]))
        return statements

    Base.metadata.create_all(engine)
    unwatched = list_statements(1)
    sync = start(erp, engine)

    assert list_statements(2) == unwatched
    erp.run(sync)
    assert [len(lines) for lines in erp.read("order", "lines").values()] == [5]


def test_listener_on_the_session_class_hides_nothing_from_a_mapping(erp, engine):
    def hide_deleted(state):
        if state.is_select:
            criteria = [with_loader_criteria(each, each.name != "deleted") for each in (Product, Brand, Tag)]
            state.statement = state.statement.options(*criteria)

    def describe(product):
        return {"names": [product.name, product.brand.name, *(tag.name for tag in product.tags)]}

    kinds = [Kind("eager", Product, describe, children=["tags"], related=["brand"]), Kind("lazy", Product, describe)]
    sync = start(erp, engine, kinds)
    write(engine, build_first_order())
    erp.run(sync)
    event.listen(Session, "do_orm_execute", hide_deleted)
    try:
        write(engine, *(update(each).values(name="deleted") for each in (Product, Brand, Tag)))
        erp.run(sync)
        assert sync.catch_up().emitted == 0
        with Session(engine) as session:
            assert session.get(Product, 1) is None
    finally:
        event.remove(Session, "do_orm_execute", hide_deleted)

    assert erp.read("eager", "names") == erp.read("lazy", "names") == {"1": ["deleted"] * 3}


def test_session_that_routes_reads_to_a_replica_is_read_from_the_primary(erp, engine):
    class RoutingSession(Session):
        def get_bind(self, *, clause=None, **_):
            assert isinstance(clause, UpdateBase), "The replica was chosen"
            return engine.execution_options(isolation_level="AUTOCOMMIT")

    sync = start(erp, engine, sessions=sessionmaker(class_=RoutingSession))

    write(engine, build_first_order())

    erp.run(sync)
    assert erp.read("order", "lines") == {"1": [[2, "Tea", "Rize"]]}
    with sync.source.orm.begin() as handle:
        assert not handle.connection.dbapi_connection.autocommit


def test_serializable_writers_do_not_conflict_with_each_other_or_with_the_drain(erp, engine):
    strict = engine.execution_options(isolation_level="SERIALIZABLE")
    sync = start(erp, strict, sessions=sessionmaker(binds={Base: strict}))
    write(strict, Order(id=1), Order(id=2))

    # Each also reads what the other has written, if a trigger or the drain reads the table of changes for it.
    with Session(strict) as first, Session(strict) as second:
        for id_ in (3, 5):
            first.add(Order(id=id_))
            second.add(Order(id=id_ + 1))
            first.flush()
            second.flush()
            Drain(sync.source, raises=True).run()
        second.commit()
        Drain(sync.source, raises=True).run()
        first.commit()

    erp.run(sync)
    assert sorted(erp.read("order", "status")) == list("123456")
    with sync.source.orm.begin() as handle:
        assert handle.scalar(text("SHOW transaction_isolation")) == "read committed"


def test_two_syncs_on_one_table_keep_their_own_triggers_and_changes(erp, engine, database_url):
    crm = MemoryErp(database_url)
    erp_sync = start(erp, engine)
    start(crm, engine, destination="crm")
    crm_sync = start(crm, engine, KINDS[:1], destination="crm")
    write(engine, build_first_order())
    erp.run(erp_sync)
    crm.run(crm_sync)

    with Session(engine) as session:
        with erp_sync.receiving(session, "product", 1):
            session.get(Product, 1).name = "From the ERP"
        session.commit()
    erp.run(erp_sync)
    crm.run(crm_sync)

    assert (erp.read("product", "name"), crm.read("product", "name")) == ({"1": "Tea"}, {"1": "From the ERP"})
    assert erp.read("order", "lines") == {"1": [[2, "From the ERP", "Rize"]]}


def test_static_schema_translate_map(erp, engine, connection):
    Base.metadata.create_all(engine)
    connection.execute("CREATE SCHEMA sales")
    translated = engine.execution_options(schema_translate_map={None: "sales"})
    sync = start(erp, translated)
    write(translated, build_first_order())
    erp.run(sync)

    write(translated, Brand(id=1, name="Assam"))
    write(engine, Order(id=2))

    erp.run(sync)
    assert erp.read("order", "lines") == {"1": [[2, "Tea", "Assam"]]}


@pytest.mark.parametrize("shared_schema", ["public", "common"])
def test_schema_translate_map_for_each_tenant(erp, engine, connection, shared_schema):
    base, current = declarative_base(), ContextVar("current", default=None)

    class Country(base):
        __tablename__, __table_args__ = "country", {"schema": "shared"}
        id = Column(Integer, primary_key=True)
        name = Column(Text)

    class Town(base):
        __tablename__, __table_args__ = "town", {"schema": "tenant"}
        id = Column(Integer, primary_key=True)
        country_id = Column(ForeignKey(Country.id))
        country = relationship(Country)

    def get_engine():
        return engine.execution_options(schema_translate_map={"tenant": current.get(), "shared": shared_schema})

    class TenantSession(Session):
        def get_bind(self, *_, **__):
            return get_engine()

    @contextmanager
    def enter_tenant(name):
        with current.set(name):
            yield

    kinds = [Kind("town", Town, lambda town: {"country": town.country.name}, related=["country"])]
    sync = Sync("erp", erp.api, kinds, sessions=sessionmaker(class_=TenantSession), account_context=enter_tenant)
    sync.watch()
    connection.execute("CREATE SCHEMA common; CREATE SCHEMA oak; CREATE SCHEMA elm")
    for name in ("oak", "elm"):
        with enter_tenant(name):
            base.metadata.create_all(get_engine())
            write(get_engine(), Town(id=1, country=Country(id=1, name="Siam")), Town(id=2, country_id=1))
    erp.run(sync)

    connection.execute(f"UPDATE {shared_schema}.country SET name = 'Thailand'; DELETE FROM oak.town WHERE id = 1")

    erp.run(sync)
    assert erp.read("town", "country", "oak") == {"2": "Thailand"}
    assert erp.read("town", "country", "elm") == {"1": "Thailand", "2": "Thailand"}


PartyBase = declarative_base()


class Party(PartyBase):
    __tablename__ = "party"
    id = Column(Integer, primary_key=True)
    type = Column(Text)
    name = Column(Text)
    parent_id = Column(ForeignKey("party.id"))
    parent = relationship("Party", remote_side="Party.id", back_populates="members")
    members = relationship("Party", back_populates="parent")
    __mapper_args__ = {"polymorphic_on": "type", "polymorphic_identity": "party"}  # noqa: RUF012


class Person(Party):
    __mapper_args__ = {"polymorphic_identity": "person"}  # noqa: RUF012


class Company(Party):
    """Its table's own primary key differs from the model's."""

    __tablename__ = "company"
    number = Column(Integer, primary_key=True)
    party_id = Column(ForeignKey(Party.id), unique=True)
    tax_code = Column(Text)
    __mapper_args__ = {"polymorphic_identity": "company"}  # noqa: RUF012


class Contract(PartyBase):
    __tablename__ = "contract"
    id = Column(Integer, primary_key=True)
    company_number = Column(ForeignKey(Company.number))
    person_id = Column(ForeignKey(Party.id))
    company = relationship(Company, foreign_keys=company_number)
    person = relationship(Person, foreign_keys=person_id)


def describe_party(party):
    return {"text": f"{party.name} {getattr(party, 'tax_code', '-')}"}


def test_joined_and_single_table_inheritance(erp, engine, connection):
    def describe_contract(row):
        company = row.company
        return {"text": f"{company.name} {company.tax_code} {company.parent.name} {row.person.name}"}

    kinds = [Kind(each.__name__.lower(), each, describe_party) for each in (Party, Person, Company)]
    kinds.append(Kind("contract", Contract, describe_contract, related=["company.parent", "person"]))
    sync = start(erp, engine, kinds)
    write(engine, Party(id=3, name="Group"), Person(id=1, name="Ada"))
    write(engine, Company(id=2, number=70, name="Acme", tax_code="A", parent_id=3))
    write(engine, Contract(id=1, company_number=70, person_id=1))
    erp.run(sync)

    for sql, company, contract in [
        ("UPDATE company SET tax_code = 'B'", "Acme B", "Acme B Group Ada"),
        ("UPDATE party SET name = 'Apex' WHERE id = 2", "Apex B", "Apex B Group Ada"),
        ("UPDATE party SET name = 'Trust' WHERE id = 3", "Apex B", "Apex B Trust Ada"),
        ("UPDATE party SET name = 'Bea' WHERE id = 1", "Apex B", "Apex B Trust Bea"),
    ]:
        connection.execute(sql)
        erp.run(sync)
        assert erp.read("company", "text") == {"2": company}
        assert (erp.read("party", "text")["2"], erp.read("contract", "text")["1"]) == (company, contract)
    assert erp.read("person", "text") == {"1": "Bea -"}
    assert sync.catch_up().emitted == 0
    with Session(engine) as session:
        assert sync.find_unsent_fields(session, "company", 2) == set()
        assert connection.execute("SELECT FROM party WHERE id = 2 FOR UPDATE SKIP LOCKED").rowcount == 0

    connection.execute("DELETE FROM contract; DELETE FROM company; DELETE FROM party")
    erp.run(sync)
    assert erp.records == {}


def test_self_referential_paths(erp, engine):
    def describe(party):
        grandparent = party.parent and party.parent.parent
        return {"family": [grandparent and grandparent.name, *(each.name for each in party.members)]}

    sync = start(erp, engine, [Kind("party", Party, describe, children=["members"], related=["parent.parent"])])
    write(engine, Party(id=1, name="a"), Party(id=2, name="b", parent_id=1), Party(id=3, name="c", parent_id=2))
    erp.run(sync)

    for change, families in [
        (Party(id=1, name="A"), [[None, "b"], [None, "c"], ["A"]]),
        (Party(id=3, name="C"), [[None, "b"], [None, "C"], ["A"]]),
        (update(Party).where(Party.id == 2).values(parent_id=None), [[None], [None, "C"], [None]]),
    ]:
        write(engine, change)
        erp.run(sync)
        assert erp.read("party", "family") == dict(zip("123", families, strict=True))


def test_model_with_concrete_subclasses_is_refused(erp):
    class Vehicle(declarative_base()):
        __tablename__ = "vehicle"
        id = Column(Integer, primary_key=True)

    class Van(Vehicle):
        __tablename__, __mapper_args__ = "van", {"concrete": True}
        id = Column(Integer, primary_key=True)

    with pytest.raises(InvalidRequestError, match="has concrete subclasses"):
        Sync("erp", erp.api, [Kind("vehicle", Vehicle, dict)], sessions=sessionmaker())
    sync = Sync("erp", erp.api, [Kind("van", Van, dict)], sessions=sessionmaker())
    assert [each.column.table.name for each in sync.source.watches] == ["van"]


def test_on_sqlite_a_sync_does_nothing():
    class Note(declarative_base()):
        __tablename__ = "note"
        id = Column(Integer, primary_key=True)
        text = Column(Text)

    engine = create_engine("sqlite://")
    sync = Sync("erp", MemoryErp("").api, [Kind("note", Note, dict)], sessions=sessionmaker(engine))
    sync.watch()
    Note.metadata.create_all(engine)
    write(engine, Note(id=1))

    with Session(engine) as session:
        sync.install(session)
        with sync.receiving(session, "note", 1):
            session.get(Note, 1).text = "Received"
        assert session.scalars(text("SELECT text FROM note")).all() == ["Received"]
        assert session.scalars(text("SELECT name FROM sqlite_master")).all() == ["note"]
    engine.dispose()
