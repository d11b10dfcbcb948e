"""A mock of the REST ERP in the guide to syncing. It never detects duplicate references."""

from __future__ import annotations

from typing import Any

from tests.support.mock_apis.server import MockApi, Request, Response


class MockRestErp(MockApi):
    """Serves records below ``/api/``, and stores its answer to each idempotency key, including errors."""

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self) -> None:
        """Restore an empty backup, after which ids are assigned again."""
        self.tables: dict[str, dict[int, dict[str, Any]]] = {
            name: {} for name in ("customers", "products", "orders", "invoices")
        }
        self.answers: dict[str, tuple[bytes, Response]] = {}
        self._last_id = 900

    def handle(self, request: Request) -> Response:
        table, _, id_ = request.path.removeprefix("/api/").partition("/")
        self.counts[request.method] += 1
        if request.method == "GET":
            found = [each for each in self.tables[table].values() if each["reference"] == request.query["reference"]]
            includes_archived = request.query.get("include_archived") == "true"
            return Response(200, [each for each in found if includes_archived or not each.get("archived")])
        if request.method == "PATCH":
            return self._save(table, self.tables[table][int(id_)] | request.parse_json())
        key = request.headers["Idempotency-Key"]
        if key not in self.answers:
            self._last_id += 1
            record = request.parse_json() | {"id": self._last_id, "status": "open"}
            self.answers[key] = request.body, self._save(table, record)
        body, response = self.answers[key]
        if body != request.body:
            self.counts["reused key"] += 1
            return Response(422, {"message": "The key was used with another body"})
        return response

    def _save(self, table: str, record: dict[str, Any]) -> Response:
        if record.get("name") == "" or any(line["quantity"] < 1 for line in record.get("lines", ())):
            return Response(422, {"message": "Invalid record"})
        if table == "invoices" and self.tables["orders"][record["order"]]["status"] == "cancelled":
            return Response(422, {"message": "The order is cancelled"})
        self.tables[table][record["id"]] = record
        return Response(200, record)
