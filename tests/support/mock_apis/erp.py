"""A mock OData ERP with CSRF-protected sessions and ETags. It never detects duplicate orders."""

import re
import secrets
from base64 import b64encode
from dataclasses import dataclass, field
from http.cookies import SimpleCookie
from typing import Any

from tests.support.mock_apis.server import MockApi, Request, Response

AUTHORIZATION = f"Basic {b64encode(b'shop:erp-password').decode()}"
UNKNOWN_PRODUCT = "DISCONTINUED"


@dataclass
class SalesOrder:
    """An order, with every status that it has had."""

    number: str
    reference: str
    statuses: list[str] = field(default_factory=lambda: ["Open"])
    version: int = 1

    @property
    def etag(self) -> str:
        return f'W/"{self.number}-{self.version}"'

    def to_json(self) -> dict[str, Any]:
        return {"Number": self.number, "Reference": self.reference, "Status": self.statuses[-1]}


class MockErp(MockApi):
    """Serves sales orders below ``/odata/``. A write needs a session's cookies and its CSRF token."""

    def __init__(self) -> None:
        super().__init__()
        self.orders: dict[str, SalesOrder] = {}
        self.sessions: dict[str, str] = {}
        """The CSRF token of each session. Clear it to expire all sessions."""

    def handle(self, request: Request) -> Response:
        if request.headers["Authorization"] != AUTHORIZATION:
            return _build_error(401, "Logon failed")
        if request.method == "GET" and request.headers["X-CSRF-Token"] == "Fetch":
            return self._start_session()
        if request.method != "GET" and not self._has_valid_session(request):
            self.counts["expired session"] += 1
            return Response(403, "CSRF token validation failed", [("X-CSRF-Token", "Required")])
        if request.path == "/odata/SalesOrders":
            return self._find_orders(request) if request.method == "GET" else self._create_order(request)
        return self._handle_order(request)

    def _handle_order(self, request: Request) -> Response:
        key = re.fullmatch(r"/odata/SalesOrders\('(\d+)'\)", request.path)
        if not key or not (order := self.orders.get(key[1])):
            return _build_error(404, "Resource not found")
        if request.method == "GET":
            return Response(200, order.to_json(), [("ETag", order.etag)])
        return self._update_order(order, request)

    def _start_session(self) -> Response:
        self.counts["login"] += 1
        session, token = secrets.token_hex(12), secrets.token_urlsafe(18)
        self.sessions[session] = token
        cookies = [("Set-Cookie", f"SESSIONID={session}; Path=/; HttpOnly"), ("Set-Cookie", "tenant=100; Path=/")]
        return Response(200, {"value": [{"name": "SalesOrders"}]}, [("X-CSRF-Token", token), *cookies])

    def _has_valid_session(self, request: Request) -> bool:
        cookies = {name: cookie.value for name, cookie in SimpleCookie(request.headers.get("Cookie", "")).items()}
        token = self.sessions.get(cookies.get("SESSIONID", ""))
        return token is not None and token == request.headers["X-CSRF-Token"] and cookies.get("tenant") == "100"

    def _find_orders(self, request: Request) -> Response:
        condition = re.fullmatch(r"Reference eq '((?:[^']|'')*)'", request.query.get("$filter", ""))
        if not condition:
            return _build_error(400, "Invalid filter expression")
        found = [
            order.to_json() for order in self.orders.values() if order.reference == condition[1].replace("''", "'")
        ]
        self.counts["lookup hit" if found else "lookup miss"] += 1
        return Response(200, {"value": found})

    def _create_order(self, request: Request) -> Response:
        fields = request.parse_json()
        if any(item["Product"] == UNKNOWN_PRODUCT for item in fields["Items"]):
            return _build_error(400, f"Product {UNKNOWN_PRODUCT} does not exist")
        order = SalesOrder(str(7_000_000 + len(self.orders)), fields["Reference"])
        self.orders[order.number] = order
        return Response(201, order.to_json(), [("ETag", order.etag)])

    def _update_order(self, order: SalesOrder, request: Request) -> Response:
        if "If-Match" not in request.headers:
            return _build_error(428, "The request must be conditional")
        if request.headers["If-Match"] != order.etag:
            self.counts["stale etag"] += 1
            return _build_error(412, "The order was changed by another user")
        order.statuses.append(request.parse_json()["Status"])
        order.version += 1
        return Response(204, headers=[("ETag", order.etag)])


def _build_error(status: int, message: str) -> Response:
    return Response(status, {"error": {"code": str(status), "message": message}})
