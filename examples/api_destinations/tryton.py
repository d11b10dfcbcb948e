"""Keep customers, products, draft sales and invoices, and stock levels up to date in the Tryton ERP, over JSON-RPC.

Whenever a row changes, call ``syncing.sync()``. ``syncing.py`` is the module of the guide "Keep an ERP in step", and
``rows.py`` describes the shop's tables. A row's primary key becomes the record's code or reference in Tryton, and must
never be reused.

A stock count is a fact, so ``stock.counted`` carries its quantity. Emit it for the entity ``("stock", code)``, with
``replaces=["stock.counted"]`` and the product in ``requires``.
"""

import os
from decimal import Decimal
from typing import Any

import httpx

from outbox_mail.events import ApiEvent, EventRefusedError, PostponeEvent

from .syncing import Record, Syncer, is_rejection

SALE_FIELDS = ["state", "party", "invoice_address", "lines.product", "lines.quantity", "lines.unit_price"]
MODELS = {
    "customer": ("party.party", "code", ["name", "active"]),
    "product": ("product.product", "code", ["name", "active", "template", "sale_uom"]),
    "order": ("sale.sale", "reference", SALE_FIELDS),
}
"""For each kind of row: Tryton's model, the field that holds the reference, and the other fields to read."""
GUEST = "GUEST"
"""The code of the party for orders without a customer. Create it in Tryton."""
STORAGE_LOCATION = "STO"
"""The code of the location whose stock the shop counts."""
RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT = "1200", "4000"
"""The codes of the accounts that invoices use."""


def login(client: httpx.Client) -> None:
    """Start a session. The client keeps its cookie, and logs in again when Tryton answers 401."""
    credentials = [os.environ["TRYTON_USER"], {"password": os.environ["TRYTON_PASSWORD"]}]
    client.post("session/login", json={"params": credentials})


def send(event: ApiEvent, client: httpx.Client) -> Any:
    """Make Tryton match the entity's current row, and return the record's id."""
    tryton = Tryton(event, client)
    if tryton.kind == "stock":
        [product] = tryton.require("product", [tryton.reference])
        return count_stock(client, product["id"], event.data["quantity"])
    return tryton.run()


class Tryton(Syncer):
    """Finds and writes parties, products and sales."""

    destination = "tryton"
    search_delay_seconds = 0  # A search reads the database itself.
    references_per_search = 500

    def fetch(self, kind: str, remote_id: Any) -> Record | None:
        """Return the record that has this id, or None."""
        return next(iter(self._read(kind, ["id", "=", int(remote_id)])), None)

    def search(self, kind: str, references: list[str]) -> list[Record]:
        """Return the records that have these references."""
        _, key, _ = MODELS[kind]
        return self._read(kind, [key, "in", references])

    def write(self, record: Record | None, row: Record) -> Record:
        """Create or update the record."""
        if self.kind == "order":
            return self._write_sale(record, row)
        model, _, _ = MODELS[self.kind]
        record = dict(record or self._create_named_record(row["name"]))
        if record["name"] != row["name"]:
            # Tryton makes an archived record read-only, so archiving comes last.
            set_active(self.client, model, record, active=True)
            try:
                if self.kind == "product":
                    call(self.client, "product.template.write", [record["template"]], {"name": row["name"]})
                else:
                    call(self.client, "party.party.write", [record["id"]], {"name": row["name"]})
            finally:
                set_active(self.client, model, record, active=not row["is_archived"])
            record["name"] = row["name"]
        set_active(self.client, model, record, active=not row["is_archived"])
        return record

    def _read(self, kind: str, condition: list[Any]) -> list[Record]:
        model, key, fields = MODELS[kind]
        return [record | {"reference": record[key]} for record in search(self.client, model, condition, key, *fields)]

    def _create_named_record(self, name: str) -> Record:
        if self.kind == "customer":
            create(self.client, "party.party", {"code": self.reference, "name": name})
        else:
            [unit] = call(self.client, "product.uom.search", [["name", "=", "Unit"]])
            template = {"name": name, "type": "goods", "salable": True, "default_uom": unit, "sale_uom": unit}
            create(
                self.client,
                "product.template",
                template | {"products": [["create", [{"suffix_code": self.reference}]]]},
            )
        return self.search(self.kind, [self.reference])[0]

    def _write_sale(self, sale: Record | None, order: Record) -> Record:
        """Write the sale, and then apply its status and payment. One event may have to do all of that."""
        client = self.client
        try:
            header, lines = self._build_header(order), self._build_lines(order["lines"])
            if sale is None:
                fields = header | {"reference": self.reference, "lines": [["create", lines]]}
                sale = {"id": create(client, "sale.sale", fields), "state": "draft"}
            else:
                update_sale(client, sale, header, lines)
        except Exception as error:
            # A cancellation must arrive even if Tryton rejects the order's other changes.
            if sale is None or not (order["is_cancelled"] and is_rejection(error)):
                raise

        if order["is_cancelled"] != (sale["state"] == "cancelled"):
            make_draft(client, sale)
            if order["is_cancelled"]:
                call(client, "sale.sale.cancel", [sale["id"]])
        if order["paid_amount"] and not search(client, "account.invoice", ["description", "=", self.reference]):
            create_invoice(client, self._build_header(order) | {"description": self.reference}, order["paid_amount"])
        return sale

    def _build_header(self, order: Record) -> Record:
        if order["customer"]:
            [party] = self.require("customer", [order["customer"]])
        else:
            party = find_by_code(self.client, "party.party", GUEST)
        return {
            "party": party["id"],
            "invoice_address": save_address(self.client, party["id"], order["billing_address"]),
        }

    def _build_lines(self, lines: list[Record]) -> list[Record]:
        products = self.require("product", [line["sku"] for line in lines])
        return [
            {
                "product": product["id"],
                "unit": product["sale_uom"],
                "quantity": line["quantity"],
                "unit_price": {"__class__": "Decimal", "decimal": line["price"]},
            }
            for line, product in zip(lines, products, strict=True)
        ]


def set_active(client: httpx.Client, model: str, record: Record, *, active: bool) -> None:
    """Archive or restore the record, unless it is already in that state."""
    if record["active"] != active:
        call(client, f"{model}.write", [record["id"]], {"active": active})
        record["active"] = active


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
    receivable = find_by_code(client, "account.account", RECEIVABLE_ACCOUNT)
    revenue = find_by_code(client, "account.account", REVENUE_ACCOUNT)
    line = {"account": revenue["id"], "quantity": 1, "unit_price": {"__class__": "Decimal", "decimal": str(amount)}}
    invoice = {"type": "out", "account": receivable["id"], "lines": [["create", [line]]]}
    create(client, "account.invoice", header | invoice)


def count_stock(client: httpx.Client, product_id: int, quantity: int) -> None:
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


def find_by_code(client: httpx.Client, model: str, code: str) -> Record:
    """Return a record that is set up in Tryton itself, or postpone the event until it exists."""
    if found := search(client, model, ["code", "=", code]):
        return found[0]
    raise PostponeEvent(30, f"Tryton has no {model} with the code {code}")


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
