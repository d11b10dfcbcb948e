"""The shop of ``local_erp_shop.py`` with ``match()``, and a check that workers do what a preview has said."""

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import pytest

from outbox_mail.sync import PlannedChange, Ref
from tests.support.erp_shop import TABLES, Erp
from tests.support.local_erp_shop import LocalShop, RecordingErp
from tests.support.logins import build_role_url
from tests.support.mock_apis.rest_erp import Record
from tests.support.mock_apis.server import Request, Response

_UNSENT_ROWS_SQL = """SELECT entity_type, CAST(entity_id AS int) FROM outbox_event_deliveries
    WHERE status <> 'SENT' AND error_code IS DISTINCT FROM 'replaced'"""


class PhoneErp(Erp):
    """Matches customers by their phone numbers."""

    def match(self, kind: str, rows: list[Record]) -> Iterator[tuple[Record, Record]]:
        if kind == "customer" and (phones := [row["phone"] for row in rows if row["phone"]]):
            for record in self.client.get("customers", params={"phone": phones}).json():
                yield from ((row, record) for row in rows if row["phone"] == record["phone"])


def allow_search_by(erp: RecordingErp, *names: str) -> None:
    """Let the mock ERP filter its records by these fields."""
    handle = erp.handle

    def search(request: Request) -> Response:
        if wanted := [(name, value) for name, value in request.query_fields if name in names]:
            records = erp.tables[request.path.removeprefix("/api/")].values()
            return Response(200, [each for each in records if any(each.get(name) == value for name, value in wanted)])
        return handle(request)

    erp.handle = search


@pytest.fixture
def previewed(shop: LocalShop, monkeypatch: pytest.MonkeyPatch) -> LocalShop:
    """The shop, in a process that has the workers' environment."""
    allow_search_by(shop.erp, "phone")
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", build_role_url("worker", shop.database_url))
    monkeypatch.setenv("OUTBOX_MAIL_DESTINATIONS", str(shop.file))
    return shop


def summarize(changes: Any) -> dict[str, str]:
    """Return each row's action, or the code of its stop."""
    return {f"{each.kind} {each.id}": each.code or each.action for each in changes}


def check_preview(shop: LocalShop, *arguments: Any, repair: bool = False) -> dict[str, str]:
    """Preview, let the workers act, and check that they have done exactly that. Return the preview's summary."""
    before, _ = shop.erp.back_up()
    expected = deepcopy(before)
    changes: list[PlannedChange] = list(shop.sync.preview(*arguments, repair=repair))
    assert shop.erp.back_up()[0] == expected

    shop.sync.repair(*arguments) if repair else shop.sync.catch_up()
    shop.deliver()

    actual, _ = shop.erp.back_up()
    for change in changes:
        status, table = shop.get_status(change.kind, change.id), expected[TABLES[change.kind]]
        written = {name: _resolve(shop, each.row) for name, each in change.fields.items() if each.is_written}
        written |= written.pop("listing", {})
        if change.action == "stop":
            assert status.state != "sent", change
            assert change.code in {status.error_code, "event_postponed" if status.waiting_for else None}, status
            continue
        assert status.state == "sent", (change, status)
        if change.action == "delete":
            del table[int(change.remote_id)]
        elif change.action == "create":
            assert int(status.remote_id) not in table
            table[int(status.remote_id)] = deepcopy(actual[TABLES[change.kind]][int(status.remote_id)]) | written
        else:
            assert status.remote_id == change.remote_id
            record = before[TABLES[change.kind]][int(change.remote_id)]
            assert all(each.record == record[name] for name, each in change.fields.items() if name in record)
            assert all(each.row != each.record for each in change.fields.values())
            table[int(change.remote_id)] |= written
    assert actual == expected, (actual, expected, changes)
    stops = [each for each in changes if each.action == "stop"]
    for kind, id_ in shop.connection.execute(_UNSENT_ROWS_SQL).fetchall():
        # A row that has no event of its own is named by the one that needs its record.
        is_named = any((each.kind, each.id) == (kind, id_) or f"for {kind} {id_}:" in each.reason for each in stops)
        assert is_named, (shop.get_status(kind, id_), changes)
    return summarize(changes)


def _resolve(shop: LocalShop, value: Any) -> Any:
    if isinstance(value, Ref):
        return int(shop.get_status(value.kind, int(value.id)).remote_id)
    if isinstance(value, dict):
        return {name: _resolve(shop, each) for name, each in value.items()}
    return [_resolve(shop, each) for each in value] if isinstance(value, list) else value
