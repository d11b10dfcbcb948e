"""Keep customers, products, draft sales and invoices, and stock levels up to date in the Tryton ERP, over JSON-RPC.

Whenever a row changes, emit ``customer.sync``, ``product.sync`` or ``order.sync`` without data, and with the same type
in ``replaces``. Name an order's customer and products in ``requires``. The entity's id is the row's primary key, which
becomes the record's code or reference in Tryton, and must never be reused.

A stock count is a fact, so ``stock.counted`` carries its quantity. Emit it for the entity ``("stock", code)``, with
``replaces=["stock.counted"]`` and the product in ``requires``.
"""

import os
from decimal import Decimal
from typing import Any

import httpx
import psycopg
from psycopg.rows import dict_row

from outbox_mail.events import ApiEvent, EventRefusedError, PostponeEvent

Record = dict[str, Any]

QUERIES = {
    "customer": "SELECT name, is_archived FROM customers WHERE code = %s",
    "product": "SELECT name, is_archived FROM products WHERE code = %s",
    "order": "SELECT customer, lines, billing_address, paid_amount, is_cancelled FROM orders WHERE reference = %s",
}
STORAGE_LOCATION = "STO"
"""The code of the location whose stock the shop counts."""
RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT = "1200", "4000"
"""The codes of the accounts that invoices use."""


def login(client: httpx.Client) -> None:
    """Start a session. The client keeps its cookie, and logs in again when Tryton answers 401."""
    credentials = [os.environ["TRYTON_USER"], {"password": os.environ["TRYTON_PASSWORD"]}]
    client.post("session/login", json={"params": credentials})


def send(event: ApiEvent, client: httpx.Client) -> None:
    """Make Tryton match the entity's current row. No id is returned, because a restore would make it wrong."""
    kind, key = event.entity
    if kind == "stock":
        count_stock(client, key, event.data["quantity"])
    else:
        sync = {"customer": sync_customer, "product": sync_product, "order": sync_order}[kind]
        sync(client, key, read_row(kind, key))


def read_row(kind: str, key: str) -> Record:
    """Return the row from the shop's primary database, and release the connection before any request."""
    with psycopg.connect(os.environ["SHOP_DATABASE_URL"], row_factory=dict_row) as connection:
        row = connection.execute(QUERIES[kind], [key]).fetchone()
    if row is None:
        raise EventRefusedError(f"The {kind} is not in the shop's database.")
    return row


def sync_customer(client: httpx.Client, code: str, customer: Record) -> None:
    """Create or rename the party. Archiving comes last, because Tryton makes an archived record read-only."""
    name = customer["name"]
    if found := search(client, "party.party", ["code", "=", code], "name", "active"):
        party = found[0]
        if party["name"] != name:
            set_active(client, "party.party", party, active=True)
            call(client, "party.party.write", [party["id"]], {"name": name})
    else:
        party = {"id": create(client, "party.party", {"code": code, "name": name}), "active": True}
    set_active(client, "party.party", party, active=not customer["is_archived"])


def sync_product(client: httpx.Client, code: str, product: Record) -> None:
    """Create or update the product, and the template that holds its name."""
    template = {"name": product["name"]}
    if found := search(client, "product.product", ["code", "=", code], "template", "active"):
        call(client, "product.template.write", [found[0]["template"]], template)
    else:
        [unit] = call(client, "product.uom.search", [["name", "=", "Unit"]])
        template |= {"type": "goods", "salable": True, "default_uom": unit, "sale_uom": unit}
        create(client, "product.template", template | {"products": [["create", [{"suffix_code": code}]]]})
        found = require(client, "product.product", [code], "active")
    set_active(client, "product.product", found[0], active=not product["is_archived"])


def set_active(client: httpx.Client, model: str, record: Record, *, active: bool) -> None:
    """Archive or restore the record, unless it is already in that state."""
    if record["active"] != active:
        call(client, f"{model}.write", [record["id"]], {"active": active})
        record["active"] = active


def sync_order(client: httpx.Client, reference: str, order: Record) -> None:
    """Create or update the sale, and then apply its status and payment. One event may have to do all of that."""
    [party] = require(client, "party.party", [order["customer"]])
    lines = build_lines(client, order["lines"])
    header = {"party": party["id"], "invoice_address": save_address(client, party["id"], order["billing_address"])}
    fields = ["state", *header, "lines.product", "lines.quantity", "lines.unit_price"]
    if found := search(client, "sale.sale", ["reference", "=", reference], *fields):
        sale = found[0]
        update_sale(client, sale, header, lines)
    else:
        sale_id = create(client, "sale.sale", header | {"reference": reference, "lines": [["create", lines]]})
        sale = {"id": sale_id, "state": "draft"}

    if order["is_cancelled"] != (sale["state"] == "cancelled"):
        make_draft(client, sale)
        if order["is_cancelled"]:
            call(client, "sale.sale.cancel", [sale["id"]])
    if order["paid_amount"] and not search(client, "account.invoice", ["description", "=", reference]):
        create_invoice(client, header | {"description": reference}, order["paid_amount"])


def update_sale(client: httpx.Client, sale: Record, header: Record, lines: list[Record]) -> None:
    """Write the header and lines only if they differ, so that a sale that a clerk has confirmed can still be paid."""
    if header.items() <= sale.items() and summarise_lines(sale["lines."]) == summarise_lines(lines):
        return
    make_draft(client, sale)
    # Replacing all lines in one transaction is safe to repeat.
    actions = [["delete", [line["id"] for line in sale["lines."]]], ["create", lines]]
    call(client, "sale.sale.write", [sale["id"]], header | {"lines": actions})


def make_draft(client: httpx.Client, sale: Record) -> None:
    """Reopen a cancelled sale so that it can be changed, or refuse to change one that a clerk has taken further."""
    if sale["state"] == "cancelled":
        call(client, "sale.sale.draft", [sale["id"]])
        sale["state"] = "draft"
    elif sale["state"] != "draft":
        # Tryton would ignore the cancellation of a confirmed sale without reporting an error.
        raise EventRefusedError(f"The sale is no longer a draft in Tryton: its state is {sale['state']}.")


def save_address(client: httpx.Client, party_id: int, billing_address: Record | None) -> int | None:
    """Give the party the order's billing address, if there is one, and return the address's id."""
    if billing_address is None:
        return None
    address = {"party": party_id, **billing_address}
    found = search(client, "party.address", [[field, "=", value] for field, value in address.items()])
    return int(found[0]["id"]) if found else create(client, "party.address", address)


def create_invoice(client: httpx.Client, header: Record, amount: Decimal) -> None:
    """Create a draft invoice for the amount that was paid. Tryton rejects one without an address."""
    receivable, revenue = require(client, "account.account", [RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT])
    line = {"account": revenue["id"], "quantity": 1, "unit_price": {"__class__": "Decimal", "decimal": str(amount)}}
    invoice = {"type": "out", "account": receivable["id"], "lines": [["create", [line]]]}
    create(client, "account.invoice", header | invoice)


def count_stock(client: httpx.Client, code: str, quantity: int) -> None:
    """Set the product's stock level with an inventory."""
    [product] = require(client, "product.product", [code])
    [location] = require(client, "stock.location", [STORAGE_LOCATION])
    # An absolute quantity is safe to send twice, and an inventory that was left unconfirmed moves no stock.
    line = {"product": product["id"], "quantity": quantity}
    inventory_id = create(client, "stock.inventory", {"location": location["id"], "lines": [["create", [line]]]})
    call(client, "stock.inventory.confirm", [inventory_id], context=call(client, "res.user.get_preferences", True))


def build_lines(client: httpx.Client, lines: list[Record]) -> list[Record]:
    """Convert the order's lines to Tryton's."""
    products = require(client, "product.product", [line["sku"] for line in lines], "sale_uom")
    return [
        {
            "product": product["id"],
            "unit": product["sale_uom"],
            "quantity": line["quantity"],
            "unit_price": {"__class__": "Decimal", "decimal": line["price"]},
        }
        for line, product in zip(lines, products, strict=True)
    ]


def summarise_lines(lines: list[Record]) -> list[tuple[int, float, Decimal | None]]:
    """Return the values to compare. Tryton may format a price differently, and a clerk's comment line has none."""
    return [
        (line["product"], line["quantity"], line["unit_price"] and Decimal(line["unit_price"]["decimal"]))
        for line in lines
    ]


def require(client: httpx.Client, model: str, codes: list[str], *fields: str) -> list[Record]:
    """Return the record for each code, or postpone the event if one is missing."""
    records = {record["code"]: record for record in search(client, model, ["code", "in", codes], "code", *fields)}
    if missing := sorted(set(codes) - records.keys()):
        # The row can be newer than the event, and name a record that is still on its way.
        raise PostponeEvent(30, f"Tryton has no {model} with the code {missing[0]}.")
    return [records[code] for code in codes]


def search(client: httpx.Client, model: str, condition: list[Any], *fields: str) -> list[Record]:
    """Return the matching records, including archived ones."""
    arguments = [condition], 0, None, None, ["id", *fields]
    return list(call(client, f"{model}.search_read", *arguments, context={"active_test": False}))


def create(client: httpx.Client, model: str, record: Record) -> int:
    """Create a record, and return its id. The user's preferences select the company, and with it the currency."""
    return int(call(client, f"{model}.create", [record], context=call(client, "res.user.get_preferences", True))[0])


def call(client: httpx.Client, method: str, *arguments: Any, context: dict[str, Any] | None = None) -> Any:
    """Call a model's method and return its result. Tryton reports errors with status 200."""
    request = {"id": 1, "method": f"model.{method}", "params": [*arguments, context or {}]}
    match client.post("rpc/", json=request).json():
        case {"result": result}:
            return result
        case {"error": ["UserError", [message, *_]]}:
            raise EventRefusedError(message)
        case body:
            raise RuntimeError(body["error"][0])
