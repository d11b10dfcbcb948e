"""A mock of the REST ERP in the guide to syncing. It never detects duplicate references."""

import time
from collections import defaultdict, deque
from copy import deepcopy
from typing import Any
from urllib.parse import urlencode

from tests.support.mock_apis.server import MockApi, Request, Response

Record = dict[str, Any]

INCOMPLETE_NAME = "?"
"""A name that the ERP accepts for a customer or a product, but with which it rejects their orders."""
_LINKS = {"customers": ("orders", "customer"), "orders": ("invoices", "order")}
"""For each table, the table and the field that link to it."""


class MockRestErp(MockApi):
    """Serves records below ``/api/``. It is a kind ERP, until a test gives it the habits of real ones.

    Two endpoints take a list of rows, and update those that have an ``id``. ``TABLE/bulk`` answers for each row, and
    ``TABLE/import`` saves nothing if any row is invalid.
    """

    def __init__(self) -> None:
        super().__init__()
        self.search_delay_seconds = 0.0
        """The age of the data that a search returns."""
        self.matches_substrings = False
        self.page_size = 100
        self.requests_per_second: int | None = None
        self.has_read_only_records = False
        """Whether invoices, archived records and cancelled orders cannot be edited."""
        self.remembers_keys = True
        """Whether the answer to each idempotency key is stored, including an error."""
        self.drops_references = False
        """Whether a new record's reference is ignored, as an unknown field would be."""
        self.reuses_customers = False
        """Whether creating a customer returns the one that already has the email, unchanged."""
        self.protects_linked_records = False
        """Whether a customer who has orders, or an order that has invoices, cannot be deleted."""
        self._request_times: deque[float] = deque()
        self.restore(({name: {} for name in ("customers", "products", "orders", "invoices")}, 900))
        self._empty = self.back_up()

    def back_up(self) -> tuple[dict[str, dict[int, Record]], int]:
        with self.lock:
            return deepcopy(self.tables), self._last_id

    def restore(self, backup: tuple[dict[str, dict[int, Record]], int] | None = None) -> None:
        """Restore a backup, or an empty database. The ids of the lost records are assigned again."""
        with self.lock:
            self.tables, self._last_id = deepcopy(backup or self._empty)
            self.answers: dict[str, tuple[bytes, Response]] = {}
            self._versions: dict[int, list[tuple[float, Record | None]]] = defaultdict(list)
            """For each record, the times of its changes and what it was before each."""

    def add(self, table: str, **fields: Any) -> int:
        """Create a record as a clerk would, and return its id."""
        with self.lock:
            self._last_id += 1
            defaults = {"id": self._last_id, "reference": None, "status": "open", "archived": False}
            self.tables[table][self._last_id] = defaults | fields
            return self._last_id

    def edit(self, table: str, id_: int, **fields: Any) -> None:
        """Change a record as a clerk would."""
        with self.lock:
            self._store(table, self.tables[table][id_] | fields)

    def merge(self, table: str, duplicate_id: int, survivor_id: int, *, moves_reference: bool) -> None:
        """Delete a duplicate as a clerk would, and move its documents to a record that keeps its own values."""
        with self.lock:
            duplicate = self.tables[table].pop(duplicate_id)
            if moves_reference:
                self._store(table, self.tables[table][survivor_id] | {"reference": duplicate["reference"]})
            for document in self.list_documents(table, duplicate_id):
                self._store(_LINKS[table][0], document | {_LINKS[table][1]: survivor_id})

    def list_documents(self, table: str, id_: int) -> list[Record]:
        """Return a customer's orders, or an order's invoices."""
        if table not in _LINKS:
            return []
        linking_table, field = _LINKS[table]
        return [each for each in self.tables[linking_table].values() if each.get(field) == id_]

    def find(self, table: str, reference: object) -> list[Record]:
        """Return the records that have a reference."""
        with self.lock:
            return [each for each in self.tables[table].values() if each.get("reference") == str(reference)]

    def handle(self, request: Request) -> Response:
        if self._is_over_limit():
            self.counts["throttled"] += 1
            return Response(429, {"message": "Too many requests"}, [("Retry-After", "1")])
        table, _, id_ = request.path.removeprefix("/api/").partition("/")
        self.counts[request.method] += 1
        if id_ in {"bulk", "import"}:
            return self._write_rows(table, request.parse_json(), is_atomic=id_ == "import")
        if id_ in {"", "lookup"}:
            read = self._look_up if id_ else self._search
            return self._create(table, request) if request.method == "POST" else read(table, request)
        record = self.tables[table].get(int(id_))
        if record is None:
            return Response(404, {"message": "Not found"})
        if request.method == "DELETE":
            return self._delete(table, record["id"])
        return Response(200, record) if request.method == "GET" else self._update(table, record, request.parse_json())

    def _look_up(self, table: str, request: Request) -> Response:
        """Return the records that have any of the given values, such as an email or a SKU."""
        self.counts["lookup"] += 1
        records = self.tables[table].values()
        return Response(200, [each for each in records if any(each.get(a) == b for a, b in request.query_fields)])

    def _delete(self, table: str, id_: int) -> Response:
        if self.protects_linked_records and self.list_documents(table, id_):
            self.counts["rejected"] += 1
            return Response(422, {"message": "The record has documents"})
        del self.tables[table][id_]
        return Response(204)

    def _insert(self, table: str, fields: Record) -> Response:
        if self.reuses_customers and table == "customers" and fields["email"]:
            for record in self.tables[table].values():
                if record.get("email") == fields["email"]:
                    return Response(200, record)
        return self._save(table, self._build_record(fields | {"reference": None} if self.drops_references else fields))

    def _write_row(self, table: str, row: Record) -> Record:
        self.counts["bulk rows"] += 1
        if "id" not in row:
            response = self._insert(table, row)
        elif row["id"] in self.tables[table]:
            # Unlike a single update, this one can also edit a closed record.
            response = self._save(table, self.tables[table][row["id"]] | row)
        else:
            return {"error": "Not found"}
        return {"id": response.body["id"]} if response.status == 200 else {"error": response.body["message"]}

    def _write_rows(self, table: str, rows: list[Record], *, is_atomic: bool) -> Response:
        records = (self.tables[table].get(row.get("id"), {}) | row for row in rows)
        if is_atomic and any(self._find_error(table, record) for record in records):
            return Response(422, {"message": "A row is invalid"})
        return Response(200, [self._write_row(table, row) for row in rows])

    def _build_record(self, fields: Record) -> Record:
        self._last_id += 1
        return {"id": self._last_id, "status": "open", "archived": False, "invoices": []} | fields

    def _update(self, table: str, record: Record, changes: Record) -> Response:
        if self._is_read_only(table, record, changes):
            self.counts["read-only"] += 1
            return Response(422, {"message": "The record is read-only"})
        return self._save(table, record | changes)

    def _is_over_limit(self) -> bool:
        now = time.monotonic()
        while self._request_times and self._request_times[0] < now - 1:
            self._request_times.popleft()
        if self.requests_per_second and len(self._request_times) >= self.requests_per_second:
            return True
        self._request_times.append(now)
        return False

    def _is_read_only(self, table: str, record: Record, changes: Record) -> bool:
        is_closed = record["archived"] or record["status"] == "cancelled"
        edits_fields = bool(changes.keys() - {"archived", "status"})
        return self.has_read_only_records and (table == "invoices" or (is_closed and edits_fields))

    def _search(self, table: str, request: Request) -> Response:
        references = [value for name, value in request.query_fields if name == "reference"]
        assert references, "A search without a filter returns every record"

        def matches(record: Record) -> bool:
            if record["archived"] and request.query.get("include_archived") != "true":
                return False
            if record.get("reference") is None:
                return False
            if self.matches_substrings:
                return any(reference in record["reference"] for reference in references)
            return record["reference"] in references

        found = [each for each in map(self._get_indexed_version, self.tables[table].values()) if each and matches(each)]
        start = int(request.query.get("start", 0))
        end = start + self.page_size
        if end >= len(found):
            return Response(200, found[start:])
        self.counts["next page"] += 1
        query = urlencode([*(field for field in request.query_fields if field[0] != "start"), ("start", end)])
        return Response(200, found[start:end], [("Link", f'<{self.origin}{request.path}?{query}>; rel="next"')])

    def _get_indexed_version(self, record: Record) -> Record | None:
        indexed_at = time.monotonic() - self.search_delay_seconds
        return next((before for changed_at, before in self._versions[record["id"]] if changed_at > indexed_at), record)

    def _create(self, table: str, request: Request) -> Response:
        key = request.headers["Idempotency-Key"]
        if key not in self.answers or not self.remembers_keys:
            self.answers[key] = request.body, self._insert(table, request.parse_json())
        body, response = self.answers[key]
        if body != request.body:
            self.counts["reused key"] += 1
            return Response(422, {"message": "The key was used with another body"})
        return response

    def _save(self, table: str, record: Record) -> Response:
        if error := self._find_error(table, record):
            self.counts["rejected"] += 1
            return Response(422, {"message": error})
        self._store(table, record)
        if table == "invoices":
            invoices = [each for each in self.tables["invoices"].values() if each["order"] == record["order"]]
            self._store("orders", self.tables["orders"][record["order"]] | {"invoices": invoices})
        return Response(200, record)

    def _store(self, table: str, record: Record) -> None:
        self._versions[record["id"]].append((time.monotonic(), self.tables[table].get(record["id"])))
        self.tables[table][record["id"]] = record

    def _find_error(self, table: str, record: Record) -> str | None:
        if table == "invoices":
            order = self.tables["orders"].get(record["order"])
            if order is None or (order["status"] == "cancelled" and record["cents"] > 0):
                return "The order is not open"
            return "The amount is too large" if record["cents"] >= 10**6 else None
        if record.get("sku") and any(
            each.get("sku") == record["sku"] and each["id"] != record.get("id") for each in self.tables[table].values()
        ):
            return "The SKU is in use"
        if table != "orders":
            return "The name is empty" if record["name"] == "" else None
        related = [self.tables["products"].get(line["product"]) for line in record["lines"]]
        if record["customer"] is not None:
            related.append(self.tables["customers"].get(record["customer"]))
        if any(each is None or each["name"] == INCOMPLETE_NAME for each in related):
            return "The customer or a product is unknown or incomplete"
        return "A quantity is too small" if any(line["quantity"] < 1 for line in record["lines"]) else None
