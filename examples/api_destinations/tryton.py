"""Keep customers, products, draft sales and invoices, and stock levels up to date in the Tryton ERP, over JSON-RPC.

Emit an order's events with their customer and products in ``requires``, so that they wait until Tryton has them, and
get their ids. These events carry the whole record, so emit them with ``replaces`` to correct rejected data:

- ``customer.changed`` with ``replaces=["customer.registered", "customer.changed"]``
- ``order.changed`` with ``replaces=["order.placed", "order.changed"]``, and with ``retries=["order.paid"]``, because
  Tryton rejects the invoice of an order that has no ``billing_address``
- ``stock.counted``, whose entity is ``("product", code)``, with ``replaces=["stock.counted"]``

Name a product in ``after`` instead if it may be deleted and created again. Emit ``product.deleted`` with
``replaces=["product.created"]``, and with the product's open orders in ``after``.
"""

import os
from typing import Any

import httpx

from outbox_mail.events import DELETED, ApiEvent, EventRefusedError

STORAGE_LOCATION = "STO"
"""The code of the location whose stock the shop counts."""
RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT = "1200", "4000"
"""The codes of the accounts that invoices use."""


def login(client: httpx.Client) -> None:
    """Start a session. The client keeps its cookie, and logs in again when Tryton answers 401."""
    credentials = [os.environ["TRYTON_USER"], {"password": os.environ["TRYTON_PASSWORD"]}]
    client.post("session/login", json={"params": credentials})


def send(event: ApiEvent, client: httpx.Client) -> str | None:
    """Apply the event, and return the id of the entity's record."""
    if event.entity[0] == "customer":
        return str(save_customer(event, client))
    if event.type == "product.created":
        return str(create_product(event, client))
    if event.type == "product.deleted":
        deactivate_product(event, client)
        return DELETED
    if event.type == "stock.counted":
        return str(count_stock(event, client))
    return send_order_event(event, client)


def send_order_event(event: ApiEvent, client: httpx.Client) -> str | None:
    """Create, update or invoice the sale, and return its id."""
    sale_id = find_record_id(event, client, "sale.sale", "reference")
    if sale_id is None:
        if event.type == "order.cancelled":
            return None  # The order was cancelled before Tryton accepted it.
        if event.type == "order.paid":
            raise EventRefusedError("The paid order is not in Tryton.")
        return str(create_sale(event, client))
    if event.type == "order.paid":
        create_invoice(event, client, sale_id)
    elif event.type != "order.placed":
        update_sale(event, client, sale_id)
    return str(sale_id)


def find_record_id(event: ApiEvent, client: httpx.Client, model: str, field: str) -> int | None:
    """Return the id of the entity's record, or None if Tryton does not have it."""
    if event.remote_id is not None:
        return int(event.remote_id)
    if event.type in {"customer.registered", "product.created", "order.placed"} and not event.may_be_duplicate:
        return None
    # An earlier attempt or a replaced event may have created the record, or someone may have entered it by hand.
    found = call(client, f"{model}.search", [[field, "=", event.entity[1]]])
    return int(found[0]) if found else None


def save_customer(event: ApiEvent, client: httpx.Client) -> int:
    """Create or rename the party, and return its id."""
    party_id = find_record_id(event, client, "party.party", "code")
    if party_id is None:
        return int(call(client, "party.party.create", [{"code": event.entity[1], "name": event.data["name"]}])[0])
    if event.type == "customer.changed":
        call(client, "party.party.write", [party_id], {"name": event.data["name"]})
    return party_id


def create_product(event: ApiEvent, client: httpx.Client) -> int:
    """Create the product unless it exists, and return its id."""
    if (product_id := find_record_id(event, client, "product.product", "code")) is not None:
        return product_id
    [unit] = call(client, "product.uom.search", [["name", "=", "Unit"]])
    template = {"name": event.data["name"], "type": "goods", "salable": True, "default_uom": unit, "sale_uom": unit}
    variants = [["create", [{"suffix_code": event.entity[1]}]]]
    [template_id] = call(client, "product.template.create", [template | {"products": variants}])
    return int(call(client, "product.product.search", [["template", "=", template_id]])[0])


def deactivate_product(event: ApiEvent, client: httpx.Client) -> None:
    """Hide the product and free its code. Tryton cannot delete a product that has been sold."""
    if (product_id := find_record_id(event, client, "product.product", "code")) is not None:
        call(client, "product.product.write", [product_id], {"active": False})


def count_stock(event: ApiEvent, client: httpx.Client) -> int:
    """Set the product's stock level with an inventory, and return the product's id."""
    [product] = find_by_code(client, "product.product", [event.entity[1]], [])
    [location] = find_by_code(client, "stock.location", [STORAGE_LOCATION], [])
    context = call(client, "res.user.get_preferences", True)
    # An absolute quantity is safe to send twice, and an inventory that was left unconfirmed moves no stock.
    line = {"product": product["id"], "quantity": event.data["quantity"]}
    inventory = {"location": location["id"], "lines": [["create", [line]]]}
    inventory_ids = call(client, "stock.inventory.create", [inventory], context=context)
    call(client, "stock.inventory.confirm", inventory_ids, context=context)
    return int(product["id"])


def update_sale(event: ApiEvent, client: httpx.Client, sale_id: int) -> None:
    """Cancel the sale, or replace its lines and billing address."""
    [sale] = call(client, "sale.sale.read", [sale_id], ["state", "party", "lines"])
    if sale["state"] == "cancelled":
        # A retry or a replay finds its work done. The shop never reopens an order.
        return
    if sale["state"] != "draft":
        # Tryton would ignore the cancellation of a confirmed sale without reporting an error.
        raise EventRefusedError(f"The sale is no longer a draft in Tryton: its state is {sale['state']}.")

    if event.type == "order.cancelled":
        call(client, "sale.sale.cancel", [sale_id])
    else:
        # Replacing all lines in one transaction is safe to repeat.
        lines = [["delete", sale["lines"]], ["create", build_lines(event, client)]]
        call(client, "sale.sale.write", [sale_id], {"lines": lines} | save_address(event, client, sale["party"]))


def create_sale(event: ApiEvent, client: httpx.Client) -> int:
    """Create the sale, and return its id."""
    party_id = find_party_id(event, client)
    sale = {"reference": event.entity[1], "party": party_id, "lines": [["create", build_lines(event, client)]]}
    sale |= save_address(event, client, party_id)
    # The user's preferences select the company, and with it the currency.
    return int(call(client, "sale.sale.create", [sale], context=call(client, "res.user.get_preferences", True))[0])


def save_address(event: ApiEvent, client: httpx.Client, party_id: int) -> dict[str, int]:
    """Give the party the order's billing address, if there is one, and return the sale's field for it."""
    if "billing_address" not in event.data:
        return {}
    address = {"party": party_id, **event.data["billing_address"]}
    found = call(client, "party.address.search", [[field, "=", value] for field, value in address.items()])
    return {"invoice_address": (found or call(client, "party.address.create", [address]))[0]}


def create_invoice(event: ApiEvent, client: httpx.Client, sale_id: int) -> None:
    """Create a draft invoice for the amount that was paid, or refuse the payment of a cancelled sale."""
    if event.may_be_duplicate and call(client, "account.invoice.search", [["reference", "=", event.id]]):
        return
    [sale] = call(client, "sale.sale.read", [sale_id], ["state", "party", "invoice_address"])
    if sale["state"] == "cancelled":
        raise EventRefusedError("The paid order is cancelled in Tryton.")
    receivable, revenue = find_by_code(client, "account.account", [RECEIVABLE_ACCOUNT, REVENUE_ACCOUNT], [])
    amount = {"__class__": "Decimal", "decimal": event.data["amount"]}
    invoice = {
        "type": "out",
        "reference": event.id,
        "description": event.entity[1],
        "party": sale["party"],
        "invoice_address": sale["invoice_address"],
        "account": receivable["id"],
        "lines": [["create", [{"account": revenue["id"], "quantity": 1, "unit_price": amount}]]],
    }
    call(client, "account.invoice.create", [invoice], context=call(client, "res.user.get_preferences", True))


def find_party_id(event: ApiEvent, client: httpx.Client) -> int:
    """Return the id of the order's customer in Tryton."""
    code = event.data["customer"]
    remote_id = event.get_related_remote_id("customer", code)
    if remote_id is not None:
        return int(remote_id)
    # This destination did not create the customer, who may have been in Tryton before the shop was connected.
    [party] = find_by_code(client, "party.party", [code], [])
    return int(party["id"])


def build_lines(event: ApiEvent, client: httpx.Client) -> list[dict[str, Any]]:
    """Convert the order's lines to Tryton's."""
    lines = event.data["lines"]
    products = find_by_code(client, "product.product", [line["sku"] for line in lines], ["sale_uom"])
    return [
        {
            "product": int(event.get_related_remote_id("product", line["sku"]) or product["id"]),
            "unit": product["sale_uom"],
            "quantity": line["quantity"],
            "unit_price": {"__class__": "Decimal", "decimal": line["price"]},
        }
        for line, product in zip(lines, products, strict=True)
    ]


def find_by_code(client: httpx.Client, model: str, codes: list[str], fields: list[str]) -> list[dict[str, Any]]:
    """Return the record for each code, or refuse the event if one is missing."""
    found = call(client, f"{model}.search_read", [["code", "in", codes]], 0, None, None, ["code", *fields])
    records = {record["code"]: record for record in found}
    if missing := sorted(set(codes) - records.keys()):
        raise EventRefusedError(f"Tryton has no {model} with the code {missing[0]}.")
    return [records[code] for code in codes]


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
