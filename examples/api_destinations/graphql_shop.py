"""Set stock levels in a GraphQL shop that reports throttling and errors with status 200.

Emit ``stock.counted`` with ``replaces=["stock.counted"]``, so that only the latest level is sent after an outage or a
rejection.
"""

import httpx2

from outbox_mail.events import ApiEvent, EventRefusedError, RetryLater

MUTATION = """
mutation ($sku: String!, $quantity: Int!) {
  stockSet(sku: $sku, quantity: $quantity) { item { id } userErrors { message } }
}
"""


def send(event: ApiEvent, client: httpx2.Client) -> str:
    """Set the product's stock and return the shop's item id. An absolute quantity is safe to send twice."""
    variables = {"sku": event.entity[1], "quantity": event.data["quantity"]}
    body = client.post("graphql", json={"query": MUTATION, "variables": variables}).json()

    if errors := body.get("errors"):
        if errors[0].get("extensions", {}).get("code") == "THROTTLED":
            cost = body["extensions"]["cost"]
            missing_points = cost["requestedQueryCost"] - cost["throttleStatus"]["currentlyAvailable"]
            raise RetryLater(missing_points / cost["throttleStatus"]["restoreRate"], "The shop is throttling requests.")
        raise RuntimeError(errors[0]["message"])

    result = body["data"]["stockSet"]
    if result["userErrors"]:
        raise EventRefusedError(result["userErrors"][0]["message"])
    return str(result["item"]["id"])
