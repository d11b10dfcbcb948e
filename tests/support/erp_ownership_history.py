"""A random history in which clerks merge and delete records, and the rules that each of a Sync's writes must obey.

It leaves out the two cases that no client can decide: an unanswered creation that neither a search nor ``match()`` can
find, and a stranger's record that has a row's reference when the row's own record disappears or is still unconfirmed.
"""

import threading
from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from tests.support.erp_matching import add_customer
from tests.support.erp_shop import TABLES, ErpShop
from tests.support.mock_apis.rest_erp import MockRestErp, Record
from tests.support.mock_apis.server import Request, Response

_TEXT_FIELDS = {"customer": ("name", "phone", "town"), "order": ("note",)}
_KINDS = {TABLES[kind]: kind for kind in _TEXT_FIELDS}
_DECIDABLE_CODES = {"sync_record_gone", "sync_record_not_ours"}
_MAX_CONCURRENT_PASSES = 600
_OPEN_EVENTS_SQL = """
    SELECT e.entity_type, CAST(e.entity_id AS int), coalesce(d.status::text, 'UNROUTED'), d.error_code
    FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id
    WHERE e.routed_at IS NULL OR d.status <> 'SENT' AND d.error_code IS DISTINCT FROM 'replaced'
    ORDER BY 1, 2"""


@dataclass
class _Row:
    """The truth about a row, which the Sync has to work out."""

    kind: str
    id: int
    values: Record
    record_id: int | None = None
    """The record to which the row's changes belong."""
    created_id: int | None = None
    """The record that the Sync last created for the row."""
    changes: dict[str, list[Any]] = field(default_factory=dict)
    """The values that the Sync may write in this round."""
    unsent: set[str] = field(default_factory=set)
    may_create: bool = True
    may_stop: bool = False
    """Whether something has happened that justifies a dead letter."""
    may_keep_record: bool = False
    """Whether the Sync cannot be sure that the record is the row's alone."""
    is_confirmed: bool = False
    """Whether the Sync has been told the id of the record."""
    is_linked: bool = False
    has_stranger: bool = False
    """Whether a foreign record has the row's reference."""
    is_deleted: bool = False

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"

    def change(self, values: Record) -> None:
        self.values |= values
        self.unsent |= values.keys()
        for name, value in values.items():
            self.changes.setdefault(name, []).append(value)


class OwnershipHistory:
    """Plays rounds that each end when every event is sent. A person answers each dead letter.

    ``advance`` lets the waiting events make some progress. If workers run concurrently, clerks act only at the start of
    a round, because no client can guard against an edit between its read and its write.
    """

    def __init__(
        self, shop: ErpShop, seed: int, advance: Callable[[], object], *, matches: bool, is_concurrent: bool = False
    ) -> None:
        self._shop, self._erp, self._advance = shop, shop.erp, advance
        self._random, self._faults = Random(seed), Random(seed)
        self._matches, self._is_concurrent = matches, is_concurrent
        self._rows: dict[tuple[str, int], _Row] = {}
        self._numbers = count(1)
        self._loses_requests = False
        self._lock = threading.RLock()
        self._log: list[str] = []
        self._violations: list[str] = []
        self.counts: Counter[str] = Counter()
        """The number of rows for each action."""
        self._erp.protects_linked_records = True
        self._erp.respond = self._respond

    def play_round(self, steps: int) -> None:
        clerks = [self._merge, self._merge, self._remove_record, self._edit_record, self._add_stranger]
        users = [self._add_customers, self._add_order, *[self._edit_rows] * 3, self._delete_row]
        if self._is_concurrent:
            actions = self._random.choices(clerks, k=steps // 2) + self._random.choices(users, k=steps)
            actions += [self._work] * 3
        else:
            actions = self._random.choices([*clerks, *users, self._work, self._work], k=steps)
        self._loses_requests = True
        for action in [*actions, self._add_customers]:
            if action == self._work:
                action()
            else:
                with self._lock:
                    action()
        self._loses_requests = False
        self._check(self._settle())

    # The application

    def _add_customers(self) -> None:
        rows = [self._add_row("customer") for _ in range(self._random.randint(1, 3))]
        self._shop.save_all("customer", {row.id: row.values for row in rows})

    def _add_order(self) -> None:
        if customers := self._list_rows("customer"):
            row = self._add_row("order", customer=self._random.choice(customers).id)
            self._shop.save("order", row.id, **_name_columns(row.values))

    def _add_row(self, kind: str, **values: Any) -> _Row:
        id_ = next(self._numbers)
        values |= {name: self._make_value("shop") for name in _TEXT_FIELDS[kind]}
        if kind == "customer":
            values["email"] = f"{id_}@example.com"
        row = self._rows[kind, id_] = _Row(kind, id_, values)
        self._note("add", row)
        if kind == "customer" and self._matches and self._random.random() < 0.3:
            row.record_id, row.may_create = self._enter_record(kind, email=values["email"]), False
            self._note("existing customer", row, row.record_id)
        if self._random.random() < 0.15:
            row.has_stranger, row.may_stop, row.may_create = True, True, False
            self._note("stranger", row, self._enter_record(kind, reference=str(id_)))
        return row

    def _edit_rows(self) -> None:
        kind = self._random.choice(["customer", "customer", "order"])
        rows, changes = self._list_rows(kind), {}
        for row in self._random.sample(rows, min(len(rows), 3)):
            values: Record = {self._random.choice(_TEXT_FIELDS[kind]): self._make_value("shop")}
            if kind == "order" and self._random.random() < 0.3:
                others = [each.id for each in self._list_rows("customer") if each.id != row.values["customer"]]
                values = {"customer": self._random.choice(others)} if others else values
            row.change(values)
            self._confirm_values(row)
            changes[row.id] = _name_columns(values)
            self._note("edit", row, values)
        self._shop.save_all(kind, changes)

    def _delete_row(self) -> None:
        if rows := self._list_rows(*_TEXT_FIELDS):
            row = self._random.choice(rows)
            deleted = [*(each for each in rows if each.values.get("customer") == row.id), row]
            for each in deleted:
                each.is_deleted = True
            self._note("delete", *deleted)
            self._shop.delete_all(*((each.kind, each.id) for each in deleted))

    # The ERP's users

    def _merge(self) -> None:
        if not (ids := self._list_removable_ids("customer")):
            return
        duplicate = ids.pop(self._random.randrange(len(ids)))
        survivor = self._random.choice(ids) if ids and self._random.random() < 0.6 else self._enter_record("customer")
        moves = self._erp.tables["customers"][duplicate]["reference"] is not None and self._random.random() < 0.7
        for row in self._list_owners(duplicate) + self._list_owners(survivor):
            row.is_linked &= row.record_id == survivor
            row.may_stop |= moves or row.record_id == duplicate
            row.record_id, row.may_keep_record = survivor, True
        self._erp.merge("customers", duplicate, survivor, moves_reference=moves)
        self._note("merge", duplicate, "into", survivor, "with its reference" if moves else "")
        for row in self._list_rows(*_TEXT_FIELDS):
            self._confirm_values(row)

    def _remove_record(self) -> None:
        kind = self._random.choice(list(_TEXT_FIELDS))
        if ids := [id_ for id_ in self._list_removable_ids(kind) if not self._erp.list_documents(TABLES[kind], id_)]:
            id_ = self._random.choice(ids)
            del self._erp.tables[TABLES[kind]][id_]
            self._lose_record(id_)
            self._note("remove", id_)

    def _edit_record(self) -> None:
        if rows := [row for row in self._list_rows(*_TEXT_FIELDS) if row.record_id]:
            row = self._random.choice(rows)
            name = self._random.choice(_TEXT_FIELDS[row.kind])
            self._erp.edit(TABLES[row.kind], row.record_id, **{name: self._make_value("clerk")})
            self._note("clerk's edit", row.record_id, name)

    def _add_stranger(self) -> None:
        rows = [row for row in self._list_rows(*_TEXT_FIELDS) if row.is_confirmed and row.record_id]
        if rows := [row for row in rows if not (row.may_stop or row.has_stranger)]:
            row = self._random.choice(rows)
            row.has_stranger = True
            self._note("stranger", row, self._enter_record(row.kind, reference=str(row.id)))

    def _enter_record(self, kind: str, **fields: Any) -> int:
        fields |= {name: self._make_value("clerk") for name in _TEXT_FIELDS[kind]}
        if kind == "customer":
            return add_customer(self._erp, **fields)
        return self._erp.add("orders", customer=None, lines=[], **fields)

    def _list_removable_ids(self, kind: str) -> list[int]:
        ids = {row.record_id for row in self._list_rows(kind) if row.record_id}
        return [
            id_
            for id_ in sorted(ids)
            if all(
                row.is_confirmed and not (row.has_stranger and (row.created_id or row.may_keep_record))
                for row in self._list_owners(id_)
            )
        ]

    def _lose_record(self, id_: int) -> None:
        for row in self._list_owners(id_):
            row.record_id, row.may_stop, row.is_linked = None, True, False

    # The workers, and the person who answers dead letters

    def _work(self) -> None:
        self._note("work")
        self._advance()
        with self._lock:
            events = self._shop.connection.execute(_OPEN_EVENTS_SQL).fetchall()
            # An event that is not routed yet may be about to replace a dead letter.
            if all(status != "UNROUTED" for _, _, status, _ in events):
                for kind, id_, status, code in events:
                    if status == "FAILED" and code in _DECIDABLE_CODES and not self._rows[kind, id_].is_deleted:
                        self._decide(self._rows[kind, id_], code)

    def _decide(self, row: _Row, code: str) -> None:
        if not row.may_stop:
            self._violate(f"needless dead letter: {row} stopped with {code}")
        row.may_stop = False
        if row.record_id is None and not row.has_stranger and self._random.random() < 0.5:
            row.may_create, row.is_confirmed, row.may_keep_record = True, False, False
            self._note("repair", row, code)
            self._shop.sync.repair(row.kind, [row.id])
            return
        row.record_id = row.record_id or self._enter_record(row.kind)
        row.is_confirmed = row.is_linked = True
        row.created_id = row.created_id if row.created_id == row.record_id else None
        if self._is_concurrent:
            # The deletion of the row that created the record may be in flight.
            row.is_linked = not any(each.is_deleted for each in self._list_owners(row.record_id))
        if code == "sync_record_not_ours":
            # Linking a row that has never had a record declares it to be in step.
            row.changes, row.unsent = {}, set()
        self._note("link", row, row.record_id, code)
        self._shop.link(row.kind, row.id, row.record_id)

    def _settle(self) -> list[tuple[Any, ...]]:
        """Deliver the events, and return those that remain."""
        for _ in range(_MAX_CONCURRENT_PASSES if self._is_concurrent else 20):
            self._work()
            events = [
                each for each in self._shop.connection.execute(_OPEN_EVENTS_SQL) if not self._is_refused_deletion(*each)
            ]
            if not events or self._violations:
                break
        return events

    def _is_refused_deletion(self, kind: str, id_: int, status: str, code: str | None) -> bool:
        """Return whether the ERP has kept a customer, because of an order that was merged, linked or stopped."""
        row = self._rows[kind, id_]
        is_refused = (kind, status, code) == ("customer", "FAILED", "http_422") and row.is_deleted
        row.may_keep_record |= is_refused
        return is_refused

    # The invariants

    def _respond(self, request: Request) -> Response | None:
        with self._lock:
            table = request.path.split("/")[2]
            is_lost = self._loses_requests and request.method != "GET" and self._faults.random() < 0.25
            if is_lost and self._faults.random() < 0.3:
                self._note("lost request", request.method, request.path)
                return None
            before = deepcopy(self._erp.tables[table]) if request.method != "GET" else {}
            response = MockRestErp.respond(self._erp, request)
            if request.method == "GET":
                return response
            if request.method == "POST" and self._erp.drops_references:
                is_lost &= self._matches and table == "customers"
            self._note("lost response" if is_lost else "write", request.method, request.path, request.body.decode())
            self._judge_write(_KINDS[table], request, response, before, is_lost=is_lost)
            return None if is_lost else response

    def _judge_write(
        self, kind: str, request: Request, response: Response, before: dict[int, Record], *, is_lost: bool
    ) -> None:
        if request.method == "POST" and response.status == 200:
            for fields, result in zip(_as_list(request.parse_json()), _as_list(response.body), strict=True):
                if "id" in result:
                    self._judge_creation(self._rows[kind, int(fields["reference"])], result["id"], is_lost=is_lost)
        for id_, old in before.items():
            new = self._erp.tables[TABLES[kind]].get(id_)
            if new is None:
                self._judge_deletion(old)
            elif new != old:
                self._judge_update(id_, {name: value for name, value in new.items() if old.get(name) != value})

    def _judge_creation(self, row: _Row, id_: int, *, is_lost: bool) -> None:
        if not row.may_create:
            self._violate(f"second record: {id_} was created for {row} without a person's decision")
        row.record_id = row.created_id = id_
        row.may_create, row.is_confirmed = False, not is_lost
        row.may_keep_record |= is_lost and self._erp.drops_references
        row.change(row.values)
        self._confirm_values(row)

    def _judge_update(self, id_: int, changes: Record) -> None:
        if not (owners := self._list_owners(id_)):
            self._violate(f"foreign record: {id_} was changed")
            return
        for name, value in changes.items():
            writers = [row for row in owners if value in [self._resolve(name, v) for v in row.changes.get(name, [])]]
            if not writers:
                self._violate(f"unchanged field: the {name} of {id_} was overwritten with {value!r}")
            for row in writers:
                row.unsent.add(name)  # The value may be an outdated one.
                self._confirm_values(row)

    def _judge_deletion(self, record: Record) -> None:
        id_ = record["id"]
        owners = self._list_owners(id_)
        creator = next((row for row in owners if row.created_id == id_ and row.is_deleted), None)
        if creator is None or record["reference"] not in {None, str(creator.id)}:
            self._violate(f"foreign record: {id_} was deleted")
        elif any(row.is_linked and not row.is_deleted for row in owners):
            self._violate(f"shared record: {id_} was deleted")
        self._lose_record(id_)

    def _confirm_values(self, row: _Row) -> None:
        if record := self._erp.tables[TABLES[row.kind]].get(row.record_id):
            row.unsent = {name for name in row.unsent if record[name] != self._resolve(name, row.values[name])}

    def _check(self, open_events: list[tuple[Any, ...]]) -> None:
        """Assert that no write has broken a rule, and that every change has arrived."""
        if open_events and not self._violations:
            self._violate(f"not delivered: {open_events}")
        for row in [] if self._violations else self._rows.values():
            self._confirm_values(row)
            if not row.is_deleted and (row.may_create or row.unsent):
                self._violate(f"not delivered: {row} lacks {sorted(row.unsent) or 'a record'}")
            if row.is_deleted and row.record_id and row.record_id == row.created_id and not row.may_keep_record:
                self._violate(f"not delivered: the record {row.record_id} of {row} was not deleted")
            row.changes, row.is_confirmed = {}, True
        assert not self._violations, "\n".join([self._violations[0], *self._log])
        self._note("round")

    def _resolve(self, name: str, value: Any) -> Any:
        return self._rows["customer", value].record_id if name == "customer" else value

    def _list_rows(self, *kinds: str) -> list[_Row]:
        return [row for row in self._rows.values() if row.kind in kinds and not row.is_deleted]

    def _list_owners(self, record_id: int) -> list[_Row]:
        return [row for row in self._rows.values() if row.record_id == record_id]

    def _make_value(self, author: str) -> str:
        """Return a value that no field has had, so that each write shows whose change it carries."""
        return f"{author} {next(self._numbers)}"

    def _note(self, action: str, *details: object) -> None:
        self.counts[action] += 1
        self._log.append(" ".join([action, *map(str, details)]))

    def _violate(self, message: str) -> None:
        # An exception in the ERP's thread would only look like a lost response.
        self._violations.append(message)
        self._note("VIOLATION", message)


def _name_columns(values: Record) -> Record:
    return {"customer_id" if name == "customer" else name: value for name, value in values.items()}


def _as_list(value: Any) -> list[Record]:
    return value if isinstance(value, list) else [value]
