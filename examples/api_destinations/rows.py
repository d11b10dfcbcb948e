"""Reads the shop's tables for ``syncing.py``, with plain psycopg. An order's ``lines`` are a JSON array."""

# ruff: noqa: S608 - only constants are formatted into the statements

import os
from typing import Any

import psycopg
from psycopg.rows import dict_row

MODELS = {"customer": ("customers", "code"), "product": ("products", "code"), "order": ("orders", "reference")}
"""The table and primary key of each kind of row. Orders come last, because they need the others."""


def begin() -> psycopg.Connection[Any]:
    """Connect to the primary database. The ``with`` block commits and closes the connection."""
    return psycopg.connect(os.environ["SHOP_DATABASE_URL"])


def read_row(connection: psycopg.Connection[Any], kind: str, row_id: str) -> dict[str, Any] | None:
    """Return the row's current values, or None if there is no such row."""
    table, key = MODELS[kind]
    with connection.cursor(row_factory=dict_row) as cursor:
        return cursor.execute(f"SELECT * FROM {table} WHERE {key} = %s", [row_id]).fetchone()


def list_row_ids(connection: psycopg.Connection[Any], kind: str) -> list[str]:
    """Return the primary keys of all rows of a kind."""
    table, key = MODELS[kind]
    return [row_id for (row_id,) in connection.execute(f"SELECT {key} FROM {table}")]


def list_required(connection: psycopg.Connection[Any], kind: str, row_id: str) -> list[tuple[str, str]]:
    """Return the rows that Tryton must have before this one. A cancellation waits for nothing."""
    order = read_row(connection, kind, row_id) if kind == "order" else None
    if order is None or order["is_cancelled"]:
        return []
    customers = [("customer", order["customer"])] if order["customer"] else []
    return customers + [("product", line["sku"]) for line in order["lines"]]


def list_dependents(connection: psycopg.Connection[Any], kind: str, row_id: str) -> list[tuple[str, str]]:
    """Return the newest orders that have this customer or product."""
    conditions = {
        "customer": "customer = %s",
        "product": "lines @> jsonb_build_array(jsonb_build_object('sku', %s::text))",
    }
    if kind not in conditions:
        return []
    sql = f"SELECT reference FROM orders WHERE {conditions[kind]} ORDER BY placed_at DESC LIMIT 1000"
    return [("order", reference) for (reference,) in connection.execute(sql, [row_id])]
