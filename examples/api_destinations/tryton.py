"""Keep customers, products, stock levels, and draft sales and invoices in step with the Tryton ERP, over JSON-RPC.

Import this module before you create the tables, so that they get their triggers. A row's primary key becomes the
record's code or reference in Tryton, and must never be reused.
"""

import os
from decimal import Decimal
from typing import Any

import httpx2

from outbox_mail.events import EventRefusedError, PostponeEvent
from outbox_mail.sync import Api, Kind, OnCreate, Ref, Sync

from .models import Customer, Order, Payment, Product, Session, StockLevel

Record = dict[str, Any]

SALE_FIELDS = ["state", "party", "invoice_address", "lines.product", "lines.quantity", "lines.unit_price"]
MODELS = {
    "customer": ("party.party", "code", ["name", "active"]),
    "product": ("product.product", "code", ["name", "active", "template"]),
    "stock": ("product.product", "code", []),
    "order": ("sale.sale", "reference", SALE_FIELDS),
    "payment": ("account.invoice", "description", []),
}
"""For each kind of row: Tryton's model, the field that holds the reference, and the other fields to read."""
GUEST = "GUEST"
"""The code of the party for orders without a customer. Create it in Tryton."""
STORAGE_LOCATION = "STO"
"""The code of the location whose stock the shop counts."""
RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT = "1200", "4000"
"""The codes of the accounts that invoices use."""


def login(client: httpx2.Client) -> None:
    """Start a session. The client keeps its cookie, and logs in again when Tryton answers 401."""
    credentials = [os.environ["TRYTON_USER"], {"password": os.environ["TRYTON_PASSWORD"]}]
    client.post("session/login", json={"params": credentials})


def describe(row: Customer | Product) -> Record:
    """Return the name and the flag as one field, because renaming an archived record changes the flag for a moment."""
    return {"details": {"name": row.name, "active": not row.is_archived}}


def describe_stock(level: StockLevel) -> Record:
    """Return the count. It is a kind of its own, so that a rejected count does not hold up its product."""
    return {"product": Ref("product", level.product_code), "quantity": level.quantity}


def describe_order(order: Order) -> Record:
    """Return the sale's fields. An address belongs to a party, so the two are written together."""
    fields: Record = {
        "billing": {"party": Ref("customer", order.customer_code), "address": order.billing_address},
        "lines": [line | {"product": Ref("product", line["sku"])} for line in order.lines],
    }
    if order.is_cancelled:  # A rejected line must not hold up the cancellation.
        fields = {name: OnCreate(value) for name, value in fields.items()}
    return fields | {"is_cancelled": order.is_cancelled}


def describe_payment(payment: Payment) -> Record:
    """Return the invoice's fields. Once it exists, it belongs to the accountants."""
    return {"sale": OnCreate(Ref("order", payment.order_reference)), "amount": OnCreate(payment.amount)}


class TrytonApi(Api):
    """Finds and writes parties, products, inventories, sales and invoices."""

    search_delay_seconds = 0  # A search reads the database itself.
    references_per_search = 500

    def fetch(self, kind: str, remote_id: str) -> Record | None:
        """Return the record that has this id, or None."""
        return next(iter(self._read(kind, ["id", "=", int(remote_id)])), None)

    def search(self, kind: str, references: list[str]) -> list[Record]:
        """Return the records that have these references."""
        _, key, _ = MODELS[kind]
        # A count shares its product's record, which is not a stranger's. It is safe to send again.
        return [] if kind == "stock" else self._read(kind, [key, "in", references])

    def create(self, kind: str, fields: Record) -> int:
        """Create the record. If a second request fails, the next attempt finds the record and calls ``update()``."""
        client, reference = self.client, fields["reference"]
        match kind:
            case "customer" | "product":
                create_named_record(client, kind, reference, fields["details"]["name"])
                [record] = self.search(kind, [reference])
                update_details(client, kind, record, fields["details"])  # Tryton cannot create an archived record.
                return int(record["id"])
            case "stock":
                count_stock(client, fields["product"], fields["quantity"])
                return int(fields["product"])
            case "payment":
                return create_invoice(client, reference, fields["sale"], fields["amount"])
        sale = {"reference": reference, "lines": [["create", build_lines(client, fields["lines"])]]}
        sale_id = create(client, "sale.sale", sale | build_header(client, fields["billing"]))
        if fields["is_cancelled"]:
            call(client, "sale.sale.cancel", [sale_id])
        return sale_id

    def update(self, kind: str, record: Record, changes: Record) -> None:
        """Write the changes. A payment has none."""
        if kind == "order":
            update_sale(self.client, record, changes)
        elif "quantity" in changes:
            count_stock(self.client, record["id"], changes["quantity"])
        elif "details" in changes:
            update_details(self.client, kind, record, changes["details"])

    def _read(self, kind: str, condition: list[Any]) -> list[Record]:
        model, key, fields = MODELS[kind]
        return [record | {"reference": record[key]} for record in search(self.client, model, condition, key, *fields)]


tryton = Sync(
    "tryton",
    TrytonApi,
    [
        Kind("customer", Customer, describe),
        Kind("product", Product, describe),
        Kind("stock", StockLevel, describe_stock),
        Kind("order", Order, describe_order),
        Kind("payment", Payment, describe_payment),
    ],
    sessions=Session,
)
tryton.watch()


def create_named_record(client: httpx2.Client, kind: str, code: str, name: str) -> None:
    """Create a party, or a product together with its template."""
    if kind == "customer":
        create(client, "party.party", {"code": code, "name": name})
    else:
        [unit] = call(client, "product.uom.search", [["name", "=", "Unit"]])
        template = {"name": name, "type": "goods", "salable": True, "default_uom": unit, "sale_uom": unit}
        create(client, "product.template", template | {"products": [["create", [{"suffix_code": code}]]]})


def update_details(client: httpx2.Client, kind: str, record: Record, details: Record) -> None:
    """Rename a party or a product. Tryton makes an archived record read-only, so archiving comes last."""
    model, _, _ = MODELS[kind]
    try:
        if record["name"] != details["name"]:
            set_active(client, model, record, active=True)
            if kind == "product":
                call(client, "product.template.write", [record["template"]], {"name": details["name"]})
            else:
                call(client, "party.party.write", [record["id"]], {"name": details["name"]})
    finally:
        set_active(client, model, record, active=details["active"])


def set_active(client: httpx2.Client, model: str, record: Record, *, active: bool) -> None:
    """Archive or restore the record, unless it is already in that state."""
    if record["active"] != active:
        call(client, f"{model}.write", [record["id"]], {"active": active})
        record["active"] = active


def update_sale(client: httpx2.Client, sale: Record, changes: Record) -> None:
    """Reopen the sale, write what differs, and cancel it, as far as the changes ask for each."""
    if changes.get("is_cancelled") is False and sale["state"] == "cancelled":
        call(client, "sale.sale.draft", [sale["id"]])
        sale["state"] = "draft"
    header = build_header(client, changes["billing"]) if "billing" in changes else {}
    values = {name: value for name, value in header.items() if sale[name] != value}
    if "lines" in changes:
        lines = build_lines(client, changes["lines"])
        if summarise_lines(lines) != summarise_lines(sale["lines."]):
            # Replacing all lines in one transaction is safe to repeat.
            values["lines"] = [["delete", [line["id"] for line in sale["lines."]]], ["create", lines]]
    if values:
        check_draft(sale)
        call(client, "sale.sale.write", [sale["id"]], values)
    if changes.get("is_cancelled") and sale["state"] != "cancelled":
        check_draft(sale)  # Tryton would ignore the cancellation of a confirmed sale without reporting an error.
        call(client, "sale.sale.cancel", [sale["id"]])


def check_draft(sale: Record) -> None:
    """Refuse to change a sale that a clerk has confirmed or cancelled."""
    if sale["state"] != "draft":
        raise EventRefusedError(f"The sale is no longer a draft in Tryton: its state is {sale['state']}.")


def build_header(client: httpx2.Client, billing: Record) -> Record:
    """Return a sale's party and invoice address."""
    party_id = billing["party"] or find_by_code(client, "party.party", GUEST)["id"]
    return {"party": party_id, "invoice_address": save_address(client, party_id, billing["address"])}


def build_lines(client: httpx2.Client, lines: list[Record]) -> list[Record]:
    """Return a sale's lines, each in the unit of its product."""
    products = search(client, "product.product", ["id", "in", [line["product"] for line in lines]], "sale_uom")
    units = {product["id"]: product["sale_uom"] for product in products}
    return [
        {
            "product": line["product"],
            "unit": units[line["product"]],
            "quantity": line["quantity"],
            "unit_price": {"__class__": "Decimal", "decimal": line["price"]},
        }
        for line in lines
    ]


def save_address(client: httpx2.Client, party_id: int, billing_address: Record | None) -> int | None:
    """Give the party the order's billing address, if there is one, and return the address's id."""
    if billing_address is None:
        return None
    address = {"party": party_id, **billing_address}
    found = search(client, "party.address", [[field, "=", value] for field, value in address.items()])
    return int(found[0]["id"]) if found else create(client, "party.address", address)


def create_invoice(client: httpx2.Client, reference: str, sale_id: int, amount: str) -> int:
    """Create a draft invoice for a payment. Tryton rejects it until the sale has an address."""
    [sale] = search(client, "sale.sale", ["id", "=", sale_id], "party", "invoice_address")
    receivable = find_by_code(client, "account.account", RECEIVABLE_ACCOUNT)
    revenue = find_by_code(client, "account.account", REVENUE_ACCOUNT)
    line = {"account": revenue["id"], "quantity": 1, "unit_price": {"__class__": "Decimal", "decimal": amount}}
    header = {"description": reference, "party": sale["party"], "invoice_address": sale["invoice_address"]}
    invoice = {"type": "out", "account": receivable["id"], "lines": [["create", [line]]]}
    return create(client, "account.invoice", header | invoice)


def count_stock(client: httpx2.Client, product_id: int, quantity: int) -> None:
    """Set the product's stock level with an inventory."""
    location = find_by_code(client, "stock.location", STORAGE_LOCATION)
    # An absolute quantity is safe to send twice, and an inventory that was left unconfirmed moves no stock.
    line = {"product": product_id, "quantity": quantity}
    inventory_id = create(client, "stock.inventory", {"location": location["id"], "lines": [["create", [line]]]})
    call(client, "stock.inventory.confirm", [inventory_id], context=call(client, "res.user.get_preferences", True))


def summarise_lines(lines: list[Record]) -> list[tuple[int, float, Decimal | None]]:
    """Return the values to compare. Tryton may format a price differently, and a clerk's comment line has none."""
    return [
        (line["product"], line["quantity"], line["unit_price"] and Decimal(line["unit_price"]["decimal"]))
        for line in lines
    ]


def find_by_code(client: httpx2.Client, model: str, code: str) -> Record:
    """Return a record that is set up in Tryton itself, or postpone the event until it exists."""
    if found := search(client, model, ["code", "=", code]):
        return found[0]
    raise PostponeEvent(30, f"Tryton has no {model} with the code {code}")


def search(client: httpx2.Client, model: str, condition: list[Any], *fields: str) -> list[Record]:
    """Return the matching records, including archived ones."""
    arguments = [condition], 0, None, None, ["id", *fields]
    return list(call(client, f"{model}.search_read", *arguments, context={"active_test": False}))


def create(client: httpx2.Client, model: str, record: Record) -> int:
    """Create a record, and return its id. The user's preferences select the company, and with it the currency."""
    return int(call(client, f"{model}.create", [record], context=call(client, "res.user.get_preferences", True))[0])


def call(client: httpx2.Client, method: str, *arguments: Any, context: dict[str, Any] | None = None) -> Any:
    """Call a model's method and return its result. Tryton reports errors with status 200."""
    request = {"id": 1, "method": f"model.{method}", "params": [*arguments, context or {}]}
    match client.post("rpc/", json=request).json():
        case {"result": result}:
            return result
        case {"error": ["UserError", [message, *_]]}:
            raise EventRefusedError(message)
        case body:
            raise RuntimeError(body["error"][0])
