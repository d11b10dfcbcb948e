"""Create customers, and create, update and cancel draft sales in the Tryton ERP, through its JSON-RPC API.

Emit ``order.placed`` with ``after=[("customer", code)]``, so that an order waits for its customer and gets their id.
"""

import os
from typing import Any

import httpx

from outbox_mail.events import ApiEvent, EventRefusedError


def login(client: httpx.Client) -> None:
    """Start a session. The client keeps its cookie, and logs in again when Tryton answers 401."""
    credentials = [os.environ["TRYTON_USER"], {"password": os.environ["TRYTON_PASSWORD"]}]
    client.post("session/login", json={"params": credentials})


def send(event: ApiEvent, client: httpx.Client) -> str | None:
    """Apply the event. Only an event that creates a record returns an id, so no later event can replace that id."""
    if event.type == "customer.registered":
        return str(create_customer(event, client))
    if event.type == "order.placed":
        return str(create_sale(event, client))
    update_sale(event, client)
    return None


def create_customer(event: ApiEvent, client: httpx.Client) -> int:
    """Create the party unless an earlier attempt did, and return its id."""
    code = event.entity[1]
    if event.may_be_duplicate and (found := call(client, "party.party.search", [["code", "=", code]])):
        return int(found[0])
    return int(call(client, "party.party.create", [{"code": code, "name": event.data["name"]}])[0])


def update_sale(event: ApiEvent, client: httpx.Client) -> None:
    """Cancel the sale, or replace its lines."""
    if event.remote_id is None:
        raise EventRefusedError("The order was never created in Tryton.")
    sale_id = int(event.remote_id)
    [sale] = call(client, "sale.sale.read", [sale_id], ["state", "lines"])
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
        call(client, "sale.sale.write", [sale_id], {"lines": lines})


def create_sale(event: ApiEvent, client: httpx.Client) -> int:
    """Create the sale unless an earlier attempt did, and return its id."""
    reference = event.entity[1]
    if event.may_be_duplicate and (found := call(client, "sale.sale.search", [["reference", "=", reference]])):
        return int(found[0])
    party_id = find_party_id(event, client)
    sale = {"reference": reference, "party": party_id, "lines": [["create", build_lines(event, client)]]}
    # The user's preferences select the company, and with it the currency.
    return int(call(client, "sale.sale.create", [sale], context=call(client, "res.user.get_preferences", True))[0])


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
            "product": product["id"],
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
