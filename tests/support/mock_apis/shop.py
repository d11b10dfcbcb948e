"""A mock GraphQL shop that reports throttling and errors with status 200."""

from typing import Any

from tests.support.mock_apis.server import MockApi, Request, Response

ACCESS_TOKEN = "shop-access-token"
_COST = 10
_RESTORE_RATE = 50


class MockShop(MockApi):
    """Serves one mutation, which sets the stock of a product.

    The cost bucket refills after each throttled request instead of over time, so throttling does not depend on the
    speed of the machine.
    """

    def __init__(self, skus: list[str], *, bucket_size: int = 100) -> None:
        super().__init__()
        self.quantities: dict[str, list[int]] = {sku: [] for sku in skus}
        """Every quantity that was set for each product."""
        self.internal_errors = 0
        """The number of upcoming requests that fail with an internal error."""
        self._bucket_size = self._available = bucket_size

    def handle(self, request: Request) -> Response:
        if (request.method, request.path) != ("POST", "/api/graphql"):
            return Response(404, {"errors": "Not Found"})
        if request.headers["X-Access-Token"] != ACCESS_TOKEN:
            return Response(401, {"errors": "Invalid access token"})
        if self._available < _COST:
            self.counts["throttled"] += 1
            response = self._build_response(errors=[{"message": "Throttled", "extensions": {"code": "THROTTLED"}}])
            self._available = self._bucket_size
            return response
        if self.internal_errors:
            self.internal_errors -= 1
            return Response(200, {"errors": [{"message": "Internal error"}]})
        self._available -= _COST
        document = request.parse_json()
        assert "stockSet(" in document["query"]
        sku, quantity = document["variables"]["sku"], document["variables"]["quantity"]
        if sku not in self.quantities:
            return self._build_response(data={"stockSet": {"item": None, "userErrors": [{"message": "Unknown SKU"}]}})
        self.quantities[sku].append(quantity)
        return self._build_response(data={"stockSet": {"item": {"id": f"gid://shop/Item/{sku}"}, "userErrors": []}})

    def _build_response(self, **body: Any) -> Response:
        status = {"currentlyAvailable": self._available, "restoreRate": _RESTORE_RATE}
        return Response(200, body | {"extensions": {"cost": {"requestedQueryCost": _COST, "throttleStatus": status}}})
