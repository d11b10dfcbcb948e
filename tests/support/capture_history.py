"""A random history of writes to a store, by every means that an application has, for any ORM.

Few keys and values are used, so that a row often returns to an earlier state, or is deleted and inserted again.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from random import Random
from typing import Any, Protocol

from outbox_mail.sync import Kind, Ref, Sync
from tests.support.memory_erp import Records

_IDS = range(1, 5)
_TEXT_COLUMNS = {"brand": "name", "tag": "name", "product": "name", "order": "status"}
_NUMBER_COLUMNS = {"line": "quantity", "payment": "cents"}
_PARENTS = {"product": ["brand"], "line": ["order", "product"], "payment": ["order"]}
_TABLES = {name: f"store_{name}" for name in (*_TEXT_COLUMNS, *_NUMBER_COLUMNS)} | {"brand": "shared_brand"}

# These say what the ERP must hold without using the ORM or the kinds.
_EXPECTED_SQL = {
    "product": """
        SELECT p.id, p.name, b.name AS brand, ARRAY(
            SELECT t.name FROM store_product_tags x JOIN store_tag t ON t.id = x.tag_id
            WHERE x.product_id = p.id ORDER BY t.id) AS tags
        FROM store_product p LEFT JOIN shared_brand b ON b.id = p.brand_id""",
    "tag": """
        SELECT t.id, ARRAY(
            SELECT p.name FROM store_product_tags x JOIN store_product p ON p.id = x.product_id
            WHERE x.tag_id = t.id ORDER BY p.id) AS products
        FROM store_tag t""",
    "order": """
        SELECT o.id, o.status, ARRAY(
            SELECT json_build_array(l.quantity, p.name, b.name)
            FROM store_line l LEFT JOIN store_product p ON p.id = l.product_id
                LEFT JOIN shared_brand b ON b.id = p.brand_id
            WHERE l.order_id = o.id ORDER BY l.id) AS lines
        FROM store_order o""",
    "payment": 'SELECT id, cents, CAST(order_id AS text) AS "order" FROM store_payment',
}


def build_kinds(product: Any, tag: Any, order: Any, payment: Any) -> list[Kind]:
    """Return the kinds for the store's Django or SQLAlchemy models."""
    return [
        Kind("product", product, _describe_product, children=["tags"], related=["brand"]),
        Kind("tag", tag, lambda row: {"products": _list_names(row.products)}, children=["products"]),
        Kind("order", order, _describe_order, children=["lines"], related=["lines.product.brand"]),
        Kind("payment", payment, lambda row: {"cents": row.cents, "order": Ref("order", row.order_id)}),
    ]


def _describe_product(product: Any) -> dict[str, Any]:
    return {"name": product.name, "brand": _get_name(product.brand), "tags": _list_names(product.tags)}


def _describe_order(order: Any) -> dict[str, Any]:
    lines = [
        [line.quantity, _get_name(line.product), _get_name(line.product and line.product.brand)]
        for line in _list(order.lines)
    ]
    return {"status": order.status, "lines": lines}


def _list(rows: Any) -> Any:
    return rows if isinstance(rows, list) else rows.all()


def _list_names(rows: Any) -> list[str]:
    return [each.name for each in _list(rows)]


def _get_name(row: Any) -> str | None:
    return row and row.name


class Writer(Protocol):
    """Writes through one ORM. ``model`` is a name such as ``"order"``."""

    def begin(self, account: str | None, *, commits: bool) -> AbstractContextManager[None]:
        """Open the transaction that the other methods use."""

    def execute(self, sql: str) -> list[Any]: ...
    def save(self, model: str, id_: int, fields: dict[str, Any]) -> None: ...
    def delete(self, model: str, id_: int) -> None: ...
    def set_members(self, model: str, id_: int, member: str, ids: list[int]) -> None: ...
    def update_all(self, model: str, ids: list[int], fields: dict[str, Any]) -> None: ...
    def delete_all(self, model: str, ids: list[int]) -> None: ...
    def upsert(self, model: str, ids: list[int], fields: dict[str, Any]) -> None: ...


class Delivery(Protocol):
    """Takes the changes to the ERP."""

    def allow_drain(self) -> None:
        """Give the drain a turn. The writer's transaction may be open."""

    def allow_delivery(self) -> None:
        """Give the delivery of the existing events a turn."""

    def finish(self) -> Records:
        """Return the ERP's records, once every change has been drained and every event has been sent."""


class CaptureHistory:
    """Writes to an empty store whose Sync has its triggers, and checks that the ERP follows."""

    def __init__(self, writer: Writer, sync: Sync, delivery: Delivery, seed: int, accounts: Sequence[str] = ()) -> None:
        self._writer, self._sync, self._delivery = writer, sync, delivery
        self._random, self._accounts = Random(seed), accounts or [None]

    def play(self, transactions: int = 24) -> None:
        random, delivery = self._random, self._delivery
        self._fill_store()
        self._change_each_related_table()
        for _ in range(transactions):
            with self._writer.begin(random.choice(self._accounts), commits=random.random() < 0.9):
                for _ in range(random.randint(1, 4)):
                    self._write()
                    if random.random() < 0.05:
                        delivery.allow_drain()
            moments = [delivery.allow_drain, delivery.allow_delivery, self._deliver_and_compare, lambda: None]
            # A later write would hide a missed change, so comparisons are frequent.
            random.choices(moments, [2, 2, 5, 1])[0]()
        self._deliver_and_compare()
        for account in self._accounts:
            assert self._sync.catch_up(account=account).emitted == 0

    def _fill_store(self) -> None:
        """Add two rows to each table, and link them so that every path of every kind leads to a row."""
        for account in self._accounts:
            with self._writer.begin(account, commits=True):
                for model in _TABLES:
                    links = {f"{parent}_id": 1 for parent in _PARENTS.get(model, [])}
                    self._writer.upsert(model, [1, 2], self._choose_fields(model) | links)
                self._writer.set_members("product", 1, "tag", [1])
        self._deliver_and_compare()

    def _change_each_related_table(self) -> None:
        """Change one table at a time, because a random write to a related row is often hidden by another write."""
        writer = self._writer
        changes = [
            *(partial(writer.update_all, model, [1], {"name": "c"}) for model in ("brand", "tag", "product")),
            partial(writer.update_all, "line", [1], {"quantity": 3}),
            partial(writer.set_members, "product", 1, "tag", [1, 2]),
        ]
        for change in self._random.sample(changes, len(changes)):
            with writer.begin(self._random.choice(self._accounts), commits=True):
                change()
            self._deliver_and_compare()

    def _write(self) -> None:
        random, writer = self._random, self._writer
        model = random.choice(list(_TABLES))
        fields, existing = self._choose_fields(model), self._list_ids(model)
        if fields is None:
            model, fields, existing = "order", self._choose_fields("order"), []
        id_, ids = random.choice(_IDS), random.sample(_IDS, 2)
        column = random.choice(list(fields))
        condition = f"id IN ({ids[0]}, {ids[1]})"
        match random.choice(["save", "save", "upsert", "update", "raw", "members", "members", "delete"]):
            case "save":
                writer.save(model, id_, fields)
            case "upsert":
                writer.upsert(model, ids, fields)
            case "update":
                writer.update_all(model, ids, {column: fields[column]})
            case "raw":
                value = "NULL" if fields[column] is None else repr(fields[column])
                writer.execute(f"UPDATE {_TABLES[model]} SET {column} = {value} WHERE {condition}")
            case "members":
                self._change_members()
            case "delete" if existing:
                self._delete(model, random.choice(existing))

    def _delete(self, model: str, id_: int) -> None:
        match self._random.choice(["instance", "bulk", "raw"]):
            case "instance":
                self._writer.delete(model, id_)
            case "bulk":
                self._writer.delete_all(model, [id_])
            case "raw":
                if model in {"product", "tag"}:
                    self._writer.execute(f"DELETE FROM store_product_tags WHERE {model}_id = {id_}")
                self._writer.execute(f"DELETE FROM {_TABLES[model]} WHERE id = {id_}")

    def _change_members(self) -> None:
        random = self._random
        model, member = random.sample(["product", "tag"], 2)
        if owners := self._list_ids(model):
            members = [each for each in self._list_ids(member) if random.random() < 0.6]
            self._writer.set_members(model, random.choice(owners), member, members)

    def _choose_fields(self, model: str) -> dict[str, Any] | None:
        """Return a value for each column, or None if the row would need an order and there is none."""
        random = self._random
        is_text = model in _TEXT_COLUMNS
        fields = {(_TEXT_COLUMNS | _NUMBER_COLUMNS)[model]: random.choice("ab" if is_text else [1, 2])}
        for parent in _PARENTS.get(model, []):
            candidates = self._list_ids(parent) + ([] if parent == "order" else [None])
            if not candidates:
                return None
            fields[f"{parent}_id"] = random.choice(candidates)
        return fields

    def _list_ids(self, model: str) -> list[int]:
        return [id_ for (id_,) in self._writer.execute(f"SELECT id FROM {_TABLES[model]} ORDER BY id")]

    def _deliver_and_compare(self) -> None:
        all_records = self._delivery.finish()
        for account in self._accounts:
            with self._writer.begin(account, commits=False):
                for kind, sql in _EXPECTED_SQL.items():
                    rows = [row for (row,) in self._writer.execute(f"SELECT to_json(r) FROM ({sql}) r ORDER BY id")]
                    records = _list_records(all_records, kind, account)
                    assert records == rows, (account, kind, records, rows)


def _list_records(all_records: Records, kind: str, account: str | None) -> list[dict[str, Any]]:
    """Return the records with a row's key in place of each record's id."""
    records = [dict(each) for key, each in all_records.items() if key[:2] == (account, kind)]
    for record in records:
        record["id"] = int(record.pop("reference"))
        if kind == "payment":
            record["order"] = all_records[account, "order", record["order"]]["reference"]
    return sorted(records, key=lambda record: record["id"])
