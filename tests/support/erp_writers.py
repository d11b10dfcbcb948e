"""The ways in which an application can write one of the shop's rows. A ``Sync`` must see each of them."""

from collections.abc import Callable

from sqlalchemy import delete, insert, update
from sqlalchemy.orm import Session, sessionmaker

from tests.support.erp_shop import MODELS, ErpShop, Line
from tests.support.mock_apis.rest_erp import Record

Writer = Callable[[ErpShop, str, int, Record], None]
"""Creates or changes a row, as ``ErpShop.save()`` does."""


def write_with_own_sessions(shop: ErpShop, kind: str, id_: int, fields: Record) -> None:
    shop.save(kind, id_, **fields)


def write_with_plain_session(shop: ErpShop, kind: str, id_: int, fields: Record) -> None:
    with Session(shop.engine) as session:
        _merge(session, kind, id_, fields)
        session.commit()


def write_with_second_factory(shop: ErpShop, kind: str, id_: int, fields: Record) -> None:
    with sessionmaker(shop.engine).begin() as session:
        _merge(session, kind, id_, fields)


def write_with_bulk_statements(shop: ErpShop, kind: str, id_: int, fields: Record) -> None:
    model, columns = MODELS[kind], _without_lines(fields)
    with shop.sessions.begin() as session:
        if session.get(model, id_) is None:
            session.execute(insert(model), [{"id": id_, **columns}])
        elif columns:
            session.execute(update(model).where(model.id == id_).values(columns))
        if "lines" in fields:
            session.execute(delete(Line).where(Line.order_id == id_))
        if lines := fields.get("lines"):
            rows = [{"order_id": id_, "product_id": product, "quantity": quantity} for product, quantity in lines]
            session.execute(insert(Line), rows)


def write_with_raw_sql(shop: ErpShop, kind: str, id_: int, fields: Record) -> None:
    table, connection = MODELS[kind].__table__, shop.connection
    defaults = {column.name: column.default.arg for column in table.columns if column.default is not None}
    columns = _without_lines(fields)
    row = defaults | columns | {"id": id_}
    changes = ", ".join(f"{name} = excluded.{name}" for name in columns)
    with connection.transaction():
        connection.execute(
            f"INSERT INTO {table.name} ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))}) "
            f"ON CONFLICT (id) DO {f'UPDATE SET {changes}' if changes else 'NOTHING'}",
            list(row.values()),
        )
        if "lines" in fields:
            connection.execute("DELETE FROM shop_line WHERE order_id = %s", [id_])
        for line in fields.get("lines", []):
            connection.execute(
                "INSERT INTO shop_line (order_id, product_id, quantity) VALUES (%s, %s, %s)", [id_, *line]
            )


WRITERS: list[Writer] = [
    write_with_own_sessions,
    write_with_plain_session,
    write_with_second_factory,
    write_with_bulk_statements,
    write_with_raw_sql,
]


def _without_lines(fields: Record) -> Record:
    return {name: value for name, value in fields.items() if name != "lines"}


def _merge(session: Session, kind: str, id_: int, fields: Record) -> None:
    if "lines" in fields:
        fields = fields | {"lines": [Line(product_id=each, quantity=count) for each, count in fields["lines"]]}
    session.merge(MODELS[kind](id=id_, **fields))
