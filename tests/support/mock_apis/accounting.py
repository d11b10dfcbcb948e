"""A mock accounting API with OAuth 2 client credentials and idempotency keys."""

import secrets
from typing import Any
from urllib.parse import parse_qsl
from uuid import uuid4

from tests.support.mock_apis.server import MockApi, Request, Response

CLIENT_SECRET = "accounting-client-secret"
UNKNOWN_CUSTOMER = "archived"


class MockAccounting(MockApi):
    """Serves a token endpoint and invoices. Validation errors are reported with status 200."""

    def __init__(self) -> None:
        super().__init__()
        self.invoices: dict[str, dict[str, Any]] = {}
        self.tokens: set[str] = set()
        """The valid access tokens. Clear it to revoke them."""
        self._responses_by_key: dict[str, tuple[bytes, Response]] = {}

    def handle(self, request: Request) -> Response:
        if request.path == "/oauth/token":
            return self._issue_token(request)
        if request.headers.get("Authorization", "").removeprefix("Bearer ") not in self.tokens:
            self.counts["invalid token"] += 1
            return Response(401, {"Detail": "The token has expired"})
        if request.headers["Tenant-Id"] != "shop":
            return Response(403, {"Detail": "Unknown tenant"})
        key = request.headers.get("Idempotency-Key") or str(uuid4())
        if key in self._responses_by_key:
            self.counts["repeated key"] += 1
        else:
            self._responses_by_key[key] = request.body, self._write_invoice(request)
        body, response = self._responses_by_key[key]
        return response if body == request.body else Response(400, {"Detail": "The key was used with another body"})

    def _issue_token(self, request: Request) -> Response:
        form = dict(parse_qsl(request.body.decode()))
        expected = {"grant_type": "client_credentials", "client_id": "shop", "client_secret": CLIENT_SECRET}
        if form != expected | {"scope": "invoices"}:
            return Response(400, {"error": "invalid_client"})
        self.counts["token"] += 1
        self.tokens.add(token := secrets.token_urlsafe(24))
        return Response(200, {"access_token": token, "token_type": "Bearer", "expires_in": 1800})

    def _write_invoice(self, request: Request) -> Response:
        fields = request.parse_json()
        if (request.method, request.path) == ("PUT", "/api/Invoices"):
            if fields["Contact"] == UNKNOWN_CUSTOMER:
                return Response(200, {"ValidationErrors": [{"Message": "The contact is archived"}]})
            invoice_id = str(uuid4())
            self.invoices[invoice_id] = fields | {"InvoiceID": invoice_id, "Status": "AUTHORISED"}
            return Response(200, self.invoices[invoice_id].copy())
        invoice = self.invoices.get(request.path.removeprefix("/api/Invoices/"))
        if request.method != "POST" or invoice is None:
            return Response(404, {"Detail": "Not found"})
        invoice.update(fields)
        return Response(200, invoice.copy())
