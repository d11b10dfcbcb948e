"""A random history of a shop and its ERP, and the values that the ERP must hold after it."""

import json
import time
from collections import defaultdict
from dataclasses import replace
from itertools import cycle
from random import Random
from typing import Any

from sqlalchemy import insert

from tests.support.deployed_erp_shop import DeployedShop
from tests.support.erp_habits import DEADLINE_SECONDS
from tests.support.erp_shop import Customer
from tests.support.erp_writers import WRITERS
from tests.support.mock_apis.rest_erp import INCOMPLETE_NAME, MockRestErp
from tests.support.mock_apis.server import Request, Response

FAULTS = ("outage", "lost responses", "killed worker", "restore")
_SLOW_BATCH_SECONDS = 1.6 * DEADLINE_SECONDS
"""A sync expects a request to have no effect later than one deadline after the client has given up."""
_IDS = (7, 71, 17, 1)
"""A search for one of these can also find the others."""

Field = tuple[str, int, str]


class History:
    """The application and the ERP's users edit the same records, in rounds that each have one fault.

    A round ends when all of its events are sent. If the ERP's users edit a field after the application has changed it
    in the same round, the write may come before or after their edit, so either value is allowed. So it is
    if the application changes a field and changes it back between two drains, because nothing may be sent then.
    """

    def __init__(self, shop: DeployedShop, seed: int) -> None:
        self._shop, self._random, self._faults = shop, Random(seed), Random(seed)
        self._fault: str | None = None
        self._rows = shop.read_rows()
        self._changed: set[Field] = set()
        """The fields whose change by the application may not have been written yet."""
        self._allowed: dict[Field, list[Any]] = {}
        """The allowed values of the fields that the ERP's users changed last."""
        self._undrained: defaultdict[Field, list[Any]] = defaultdict(list)
        """The values that a field has had in the application since its row was last known to be drained."""
        self._displaced: defaultdict[Field, list[Any]] = defaultdict(list)
        """The values that were allowed in the ERP in that time."""
        self._writers = cycle(Random(seed).sample(WRITERS, len(WRITERS)))
        self._documents: dict[int, dict[str, Any]] = {}
        shop.erp.respond = self._respond

    def list_faults(self) -> list[str]:
        faults = [*FAULTS, "slow batch"] if self._shop.batch_size > 1 else FAULTS
        return self._random.sample(faults, len(faults))

    def play_round(self, fault: str, steps: int) -> None:
        shop = self._shop
        backup, documents = shop.erp.back_up(), dict(self._documents)
        self._fault = fault
        for _ in range(steps):
            self._random.choice([self._edit_named_row, self._edit_order, self._edit_record])()
            self._edit_record()
            time.sleep(0.05)
        self._provoke(fault)
        self._fault = None
        self._correct_rows()
        shop.wait_for()
        if fault == "restore":
            self.check()
            shop.erp.restore(backup)
            shop.sync.repair()
            self._allowed, self._documents = {}, documents
            shop.wait_for()
            self._allow_unrepaired_fields()
        assert shop.sync.catch_up().emitted == 0
        # A cancelled order's other fields are not written, so their changes may be outstanding when it is reopened.
        self._changed = {
            (kind, id_, name)
            for kind, id_, name in self._changed
            if name != "status" and self._rows[kind, id_].get("status") == "cancelled"
        }

    def check(self) -> None:
        """Assert that each row has one record with the right values, and that the ERP's own documents are intact."""
        records = self._shop.read_records()
        assert records.keys() == self._rows.keys()
        for key, row in self._rows.items():
            # A cancelled order's other fields are only used to create it.
            for name in ["status"] if row.get("status") == "cancelled" else row:
                allowed = self._allowed.get((*key, name), [row[name]])
                assert records[key][name] in allowed, f"{key} has the {name} {records[key][name]!r}, not {allowed}"
        invoices = self._shop.erp.tables["invoices"]
        assert {id_: each for id_, each in invoices.items() if each["reference"] is None} == self._documents

    def _allow_unrepaired_fields(self) -> None:
        """A repair leaves out a cancelled order's ``OnCreate`` fields, so they may keep the backup's values."""
        records = self._shop.read_records()
        for key, row in self._rows.items():
            if row.get("status") == "cancelled":
                self._allowed |= {(*key, name): [row[name], records[key][name]] for name in row.keys() - {"status"}}

    def _save(self, kind: str, id_: int, **fields: Any) -> None:
        shop, before = self._shop, self._rows.get((kind, id_), {})
        if shop.is_drained():
            self._undrained.clear()
            self._displaced.clear()
        next(self._writers)(shop, kind, id_, fields)
        self._rows = shop.read_rows()
        for name, value in self._rows[kind, id_].items():
            if name in before and before[name] == value:
                continue
            field = kind, id_, name
            self._changed.add(field)
            self._displaced[field] += self._allowed.pop(field, [])
            if value in self._undrained[field]:
                self._allowed[field] = [value, *self._displaced[field]]
            if name in before:
                self._undrained[field].append(before[name])

    def _edit_named_row(self) -> None:
        random, id_ = self._random, self._random.choice(_IDS)
        # The few values often return to one that was written before.
        match random.randrange(4):
            case 0:
                self._save("customer", id_, name=random.choice(["", INCOMPLETE_NAME, "Ada", "Grace"]))
            case 1:
                self._save("customer", id_, phone=random.choice("12"))
            case 2:
                self._save("product", id_, name=random.choice(["", "Tea", "Rice"]))
            case 3:
                self._save("product", id_, archived=random.random() < 0.5)

    def _edit_order(self) -> None:
        random, id_ = self._random, self._random.choice(_IDS)
        order = self._rows.get(("order", id_))
        lines = [(each, random.randrange(6)) for each in self._list_ids("product") if random.random() < 0.6]
        action = random.choice(["lines", "note", "pay", "status"])
        if order is None:
            self._save("order", id_, customer_id=random.choice([None, *self._list_ids("customer")]), lines=lines)
        elif order["status"] == "cancelled":
            self._save("order", id_, status="open")
        elif action == "lines":
            self._save("order", id_, lines=lines)
        elif action == "note":
            self._save("order", id_, note=random.choice(["Gift", "Urgent"]))
        elif action == "pay":
            self._shop.pay(id_, random.randrange(1, 1000))
            self._rows = self._shop.read_rows()
        else:
            # The ERP rejects the payments of a cancelled order for good.
            is_paid = any(row.get("order") == id_ for row in self._rows.values())
            self._save("order", id_, status=random.choice(["open", "confirmed"]) if is_paid else "cancelled")

    def _edit_record(self) -> None:
        random, erp = self._random, self._shop.erp
        kind, name = random.choice(
            [("customer", "name"), ("customer", "phone"), ("order", "note"), ("order", "status")]
        )
        id_, value = random.choice(self._list_ids(kind)), f"The clerk's {random.randrange(10**6)}"
        row, adds_document = self._rows[kind, id_], random.random() < 0.3
        found = erp.find(f"{kind}s", id_)
        if not found or row.get("status") == "cancelled":
            return
        if kind == "order" and adds_document:
            document_id = erp.add("invoices", order=found[0]["id"], cents=-100)
            self._documents[document_id] = dict(erp.tables["invoices"][document_id])
        else:
            erp.edit(f"{kind}s", found[0]["id"], **{name: value})
            self._allowed[kind, id_, name] = [value, row[name]] if (kind, id_, name) in self._changed else [value]

    def _correct_rows(self) -> None:
        """Correct each invalid row. A row that is rejected only because of another is not touched."""
        for (kind, id_), row in list(self._rows.items()):
            if row.get("listing", row).get("name") in {"", INCOMPLETE_NAME}:
                self._save(kind, id_, name="Corrected")
            elif not all(line["quantity"] for line in row.get("lines", [])):
                self._save(kind, id_, lines=[(line["product"], line["quantity"] or 1) for line in row["lines"]])
            if row.get("status") == "cancelled" and self._random.random() < 0.5:
                self._save(kind, id_, status="open")

    def _provoke(self, fault: str) -> None:
        """Make sure that the fault has occurred, and replace a killed worker."""
        if fault == "restore":
            return
        shop = self._shop
        if shop.batch_size > 1:
            self._import_customers()
        else:
            self._save("customer", max(self._list_ids("customer")) + 100)
        shop.deployment.wait_until(lambda: shop.erp.counts[fault])
        if fault == "killed worker":
            self._fault = None
            shop.worker.wait()
            shop.start_worker()

    def _import_customers(self) -> None:
        """Add more customers than the workers have threads, so that some have to wait and form batches."""
        first_id = max(self._list_ids("customer")) + 100
        with self._shop.sessions.begin() as session:
            session.execute(insert(Customer), [{"id": first_id + offset} for offset in range(40)])
        before, self._rows = self._rows, self._shop.read_rows()
        self._changed |= {(*key, name) for key, row in self._rows.items() if key not in before for name in row}

    def _list_ids(self, kind: str) -> list[int]:
        return sorted(id_ for each, id_ in self._rows if each == kind)

    def _respond(self, request: Request) -> Response | None:
        erp, fault = self._shop.erp, self._fault
        if fault == "outage":
            erp.counts[fault] += 1
            return Response(503)
        is_bulk_creation = request.method == "POST" and request.path.endswith("/bulk")
        if fault == "slow batch" and is_bulk_creation and len(request.parse_json()) > 1:
            erp.counts[fault] += 1
            return self._save_slowly(request)
        response = MockRestErp.respond(erp, request)
        has_written = request.method != "GET" and response is not None and response.status == 200
        if fault == "killed worker" and has_written:
            self._shop.worker.kill()
        elif not (fault == "lost responses" and has_written and (not erp.counts[fault] or self._faults.random() < 0.3)):
            return response
        erp.counts[fault] += 1
        return None

    def _save_slowly(self, request: Request) -> None:
        """Save the rows one by one, and go on after the client has given up."""
        erp, rows = self._shop.erp, request.parse_json()
        for row in rows:
            time.sleep(_SLOW_BATCH_SECONDS / len(rows))
            MockRestErp.respond(erp, replace(request, body=json.dumps([row]).encode()))
