"""A shop whose SQLAlchemy models a ``Sync`` keeps in step with the mock REST ERP."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import psycopg
from sqlalchemy import Boolean, Column, ForeignKey, Integer, Text, create_engine
from sqlalchemy.orm import Session, declarative_base, relationship, sessionmaker

from outbox_mail import EventStatus, get_event_statuses
from outbox_mail.errors import EventRefusedError
from outbox_mail.sync import Api, Kind, OnCreate, Ref, Sync
from tests.support.mock_apis.rest_erp import MockRestErp, Record
from tests.support.mock_apis.server import MockApi
from tests.support.unsent_events import list_unsent

Base = declarative_base()


class Customer(Base):
    __tablename__ = "shop_customer"
    id = Column(Integer, primary_key=True)
    name = Column(Text, default="A name")
    archived = Column(Boolean, default=False)
    phone = Column(Text)
    login_count = Column(Integer, default=0)
    tenant = Column(Text)
    email = Column(Text)
    town = Column(Text)


class Product(Base):
    __tablename__ = "shop_product"
    id = Column(Integer, primary_key=True)
    name = Column(Text, default="A name")
    archived = Column(Boolean, default=False)
    stock = Column(Integer, default=0)
    sku = Column(Text)


class Order(Base):
    __tablename__ = "shop_order"
    id = Column(Integer, primary_key=True)
    customer_id = Column(ForeignKey(Customer.id))
    status = Column(Text, default="open")
    note = Column(Text)
    tenant = Column(Text)
    lines = relationship("Line", cascade="all, delete-orphan", order_by="Line.id")


class Line(Base):
    __tablename__ = "shop_line"
    id = Column(Integer, primary_key=True)
    order_id = Column(ForeignKey(Order.id))
    product_id = Column(ForeignKey(Product.id))
    quantity = Column(Integer)


class Payment(Base):
    __tablename__ = "shop_payment"
    id = Column(Integer, primary_key=True)
    order_id = Column(ForeignKey(Order.id))
    cents = Column(Integer)


MODELS = {"customer": Customer, "product": Product, "order": Order, "payment": Payment}
TABLES = {"customer": "customers", "product": "products", "order": "orders", "payment": "invoices"}


def describe_customer(customer: Customer) -> Record:
    return {"name": customer.name, "phone": customer.phone}


def describe_product(product: Product) -> Record:
    # An archived product is unarchived while it is edited, so every such edit must restore the flag after a crash.
    return {"listing": {"name": product.name, "stock": product.stock, "archived": product.archived}}


def describe_order(order: Order) -> Record:
    lines = [{"product": Ref("product", line.product_id), "quantity": line.quantity} for line in order.lines]
    fields = {"customer": Ref("customer", order.customer_id), "lines": lines, "note": order.note}
    if order.status == "cancelled":
        fields = {name: OnCreate(value) for name, value in fields.items()}
    return fields | {"status": order.status}


def describe_payment(payment: Payment) -> Record:
    return {"order": OnCreate(Ref("order", payment.order_id)), "cents": OnCreate(payment.cents)}


KINDS = {
    "customer": Kind("customer", Customer, describe_customer, priority="bulk"),
    "product": Kind("product", Product, describe_product, priority="bulk"),
    "order": Kind("order", Order, describe_order, children=["lines"], when=lambda order: order.status != "draft"),
    "payment": Kind("payment", Payment, describe_payment),
}


class Erp(Api):
    """Sends no idempotency keys, which would hide a failed lookup."""

    search_delay_seconds = 0

    def fetch(self, kind: str, remote_id: str) -> Record | None:
        response = self.client.get(f"{TABLES[kind]}/{remote_id}", extensions={"accept_statuses": [404]})
        if not response.is_success:
            return None
        record = response.json()
        return record | {"listing": {name: record.get(name) for name in ("name", "stock", "archived")}}

    def search(self, kind: str, references: list[str]) -> Iterator[Record]:
        response = self.client.get(TABLES[kind], params={"reference": references, "include_archived": True})
        yield from response.json()
        while "next" in response.links:
            response = self.client.get(response.links["next"]["url"])
            yield from response.json()

    def create(self, kind: str, fields: Record) -> int:
        listing = fields.pop("listing", {})
        return self.client.post(TABLES[kind], json=fields | listing).json()["id"]

    def update(self, kind: str, record: Record, changes: Record) -> None:
        path = f"{TABLES[kind]}/{record['id']}"
        if "listing" in changes and record["archived"]:
            self.client.patch(path, json={"archived": False})
        if "status" in changes and record["status"] == "cancelled":
            self.client.patch(path, json={"status": changes["status"]})
        self.client.patch(path, json=changes.get("listing", changes))

    def delete(self, kind: str, record: Record) -> None:
        self.client.delete(f"{TABLES[kind]}/{record['id']}")


class BulkErp(Erp):
    """Writes batches to an endpoint that answers for each row."""

    endpoint = "bulk"

    def create_many(self, kind: str, records: list[Record]) -> list[Any]:
        results = self._send_rows("POST", kind, records)
        return [EventRefusedError(each["error"]) if "error" in each else each["id"] for each in results]

    def update_many(self, kind: str, updates: list[tuple[Record, Record]]) -> list[EventRefusedError | None]:
        results = self._send_rows("PATCH", kind, [{"id": record["id"], **changes} for record, changes in updates])
        return [EventRefusedError(each["error"]) if "error" in each else None for each in results]

    def _send_rows(self, method: str, kind: str, rows: list[Record]) -> list[Record]:
        rows = [row.pop("listing", {}) | row for row in rows]
        return self.client.request(method, f"{TABLES[kind]}/{self.endpoint}", json=rows).json()


def build_batched_kinds(batch_size: int) -> list[Kind]:
    return [replace(kind, batch_size=batch_size) for kind in KINDS.values()]


def build_sessions(database_url: str) -> sessionmaker[Session]:
    return sessionmaker(create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(database_url)))


def format_destination(name: str, erp: MockApi, call: str, *events: str) -> str:
    """Return the destination's table in the destinations file."""
    return (
        f'[destinations.{name}]\nurl = "{erp.origin}/api/"\nallow = ["127.0.0.1"]\ncall = "{call}"\n'
        f"events = {[f'sync.{name}.*', *events]}\n"
    )


class ErpShop:
    """The application and its ERP. A subclass delivers the events."""

    sync: Sync

    def __init__(self, connection: psycopg.Connection[Any], database_url: str, erp: MockRestErp) -> None:
        self.connection, self.database_url, self.erp = connection, database_url, erp
        erp.remembers_keys = False
        self.sessions = build_sessions(database_url)
        self.engine = self.sessions.kw["bind"]
        Base.metadata.create_all(self.engine)

    def save(self, kind: str, id_: int, **fields: Any) -> None:
        """Create or change a row. An order's ``lines`` are pairs of a product and a quantity."""
        if "lines" in fields:
            fields["lines"] = [Line(product_id=each, quantity=count) for each, count in fields["lines"]]
        with self.sessions.begin() as session:
            session.merge(MODELS[kind](id=id_, **fields))

    def save_all(self, kind: str, fields_by_id: dict[int, Record]) -> None:
        """Create or change several rows in one transaction."""
        with self.sessions.begin() as session:
            for id_, fields in fields_by_id.items():
                session.merge(MODELS[kind](id=id_, **fields))

    def link(self, kind: str, id_: int, remote_id: int) -> None:
        with self.sessions.begin() as session:
            self.sync.link(session, kind, id_, remote_id)

    def receive(self, kind: str, id_: int, **fields: Any) -> None:
        """Apply a change that the ERP has reported."""
        with self.sessions.begin() as session, self.sync.receiving(session, kind, id_):
            session.merge(MODELS[kind](id=id_, **fields))

    def delete(self, kind: str, id_: int) -> None:
        with self.sessions.begin() as session:
            session.delete(session.get(MODELS[kind], id_))

    def delete_all(self, *rows: tuple[str, int]) -> None:
        """Delete several rows in one transaction, in the given order."""
        with self.sessions.begin() as session:
            for kind, id_ in rows:
                session.delete(session.get(MODELS[kind], id_))
                session.flush()

    def execute_unwatched(self, sql: str, parameters: Any = None) -> None:
        """Run a statement that no trigger sees, as logical replication does."""
        with self.connection.transaction():
            self.connection.execute("SET LOCAL session_replication_role = replica")
            self.connection.execute(sql, parameters)

    def pay(self, order_id: int, cents: int) -> None:
        with self.sessions.begin() as session:
            session.add(Payment(order_id=order_id, cents=cents))

    def place_first_order(self, quantity: int = 2) -> None:
        self.save("customer", 7)
        self.save("product", 1)
        self.save("order", 42, customer_id=7, lines=[(1, quantity)])

    def add_shared_products(self, ids: range) -> None:
        """Create products in both the shop and the ERP, without events."""
        for id_ in ids:
            self.execute_unwatched("INSERT INTO shop_product VALUES (%s, 'A name', false, 0)", [id_])
            self.erp.add("products", reference=str(id_), name="A name", stock=0)

    def get_record(self, kind: str, id_: int) -> Record:
        """Return the row's record, which must be the only one with its reference."""
        [record] = self.erp.find(TABLES[kind], id_)
        return record

    def edit_record(self, kind: str, id_: int, **fields: Any) -> None:
        """Change the row's record as a user of the ERP would."""
        self.erp.edit(TABLES[kind], self.get_record(kind, id_)["id"], **fields)

    def remove_record(self, kind: str, id_: int) -> None:
        del self.erp.tables[TABLES[kind]][self.get_record(kind, id_)["id"]]

    def let_time_pass(self) -> None:
        """End the waits for the creations and batches that had no result."""
        for name in ("creation_ends_at", "lease_ends_at"):
            sql = """UPDATE outbox_event_remote_ids SET sync_state = sync_state || jsonb_build_object(%(name)s::text, 1)
                WHERE sync_state ? %(name)s"""
            self.connection.execute(sql, {"name": name})

    def list_unsent(self) -> list[str]:
        return list_unsent(self.connection)

    def count_events(self, kind: str, id_: int) -> int:
        sql = "SELECT count(*) FROM outbox_events WHERE entity_type = %s AND entity_id = %s"
        return self.connection.execute(sql, [kind, str(id_)]).fetchone()[0]

    def get_status(self, kind: str, id_: int) -> EventStatus:
        [status] = get_event_statuses(self.connection, entities=[(kind, id_)], destination="erp", latest=True)
        return status

    def read_rows(self) -> dict[tuple[str, int], Record]:
        """Return the mapped fields of each row, with a primary key in place of each link."""
        with self.sessions() as session:
            return {
                (kind, row.id): _simplify(KINDS[kind].fields(row))
                for kind, model in MODELS.items()
                for row in session.query(model)
            }

    def read_records(self) -> dict[tuple[str, int], Record]:
        """Return the records that have a reference, in the format of ``read_rows()``. None may be a duplicate."""
        tables, _ = self.erp.back_up()

        def find_key(table: str, id_: int | None) -> int | None:
            return id_ and int(tables[table][id_]["reference"])

        def describe(kind: str, record: Record) -> Record:
            if kind == "customer":
                return {name: record[name] for name in ("name", "phone")}
            if kind == "product":
                return {"listing": {name: record[name] for name in ("name", "stock", "archived")}}
            if kind == "payment":
                return {"order": find_key("orders", record["order"]), "cents": record["cents"]}
            lines = [line | {"product": find_key("products", line["product"])} for line in record["lines"]]
            customer = find_key("customers", record["customer"])
            return {"customer": customer, "lines": lines, "note": record["note"], "status": record["status"]}

        records = {}
        for kind, table in TABLES.items():
            for record in tables[table].values():
                if record["reference"] is not None:
                    key = kind, int(record["reference"])
                    assert key not in records, f"{key} is duplicated"
                    records[key] = describe(kind, record)
        return records


def _simplify(value: Any) -> Any:
    if isinstance(value, OnCreate):
        return _simplify(value.value)
    if isinstance(value, dict):
        return {name: _simplify(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_simplify(each) for each in value]
    return value.id if isinstance(value, Ref) else value
