"""Create and update sales orders in an OData ERP that requires a CSRF token and ETags.

These events carry data, which suits orders that are never edited. ``tryton`` shows how to sync records that change.
"""

import httpx2

from outbox_mail.events import ApiEvent, EventRefusedError

STATUSES = {"order.paid": "Released", "order.cancelled": "Cancelled"}


def login(client: httpx2.Client) -> None:
    """Start a session. The client keeps the session's cookies."""
    response = client.get("", headers={"X-CSRF-Token": "Fetch"})
    client.headers["X-CSRF-Token"] = response.headers["X-CSRF-Token"]


def send(event: ApiEvent, client: httpx2.Client) -> str | None:
    """Deliver the event. Only ``order.placed`` returns an id, so no other event can replace the order's number."""
    if event.type == "order.placed":
        return create_order(event, client)
    if event.remote_id is None:
        raise EventRefusedError("The order was never created in the ERP.")
    update_status(event, client)
    return None


def create_order(event: ApiEvent, client: httpx2.Client) -> str:
    """Create the sales order unless an earlier attempt did, and return its number."""
    reference = event.entity[1]
    if event.may_be_duplicate:
        condition = "Reference eq '{}'".format(reference.replace("'", "''"))
        for order in client.get("SalesOrders", params={"$filter": condition}).json()["value"]:
            if order["Reference"] == reference:  # Some servers compare without regard to case.
                return str(order["Number"])
    items = [{"Product": line["sku"], "Quantity": line["quantity"]} for line in event.data["lines"]]
    return str(client.post("SalesOrders", json={"Reference": reference, "Items": items}).json()["Number"])


def update_status(event: ApiEvent, client: httpx2.Client) -> None:
    """Release or cancel the sales order."""
    path, status = f"SalesOrders('{event.remote_id}')", STATUSES[event.type]
    order = client.get(path)
    # A late or replayed payment must not reopen a cancelled order.
    if order.json()["Status"] not in {status, "Cancelled"}:
        # If another user changes the order first, the ERP returns 412 and the event is retried.
        client.patch(path, json={"Status": status}, headers={"If-Match": order.headers["ETag"]})
