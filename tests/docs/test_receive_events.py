"""The receivers in the guide handle other systems' formats, and events that arrive after a correction."""

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest
from fastapi.testclient import TestClient
from standardwebhooks import Webhook

from outbox_mail.errors import SignatureError
from outbox_mail.events import Event, EventRefusedError
from outbox_mail.events.signing import verify
from tests.support.receiver_process import SECRET, read_snippet

Connection = psycopg.Connection[Any]
TOKEN = {"Authorization": "Bearer erp-token"}
WEBHOOK = '{"type": "invoice.paid", "timestamp": "2026-05-01T12:00:00Z", "data": {"order": 7}}'
CLOUDEVENT = {"specversion": "1.0", "id": "A-1", "source": "/erp", "type": "invoice.paid", "data": {"order": 7}}


@pytest.fixture(autouse=True)
def environment(connection: Connection, database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    connection.execute("CREATE TABLE payments (order_id int CHECK (order_id > 0))")
    monkeypatch.setenv("FINANCE_DATABASE_URL", database_url.replace("postgresql:", "postgresql+psycopg:"))
    monkeypatch.setenv("SHOP_SECRET", SECRET)
    monkeypatch.setenv("ERP_SECRET", SECRET)
    monkeypatch.setenv("ERP_TOKEN", "erp-token")


def run_snippets(root: Path, *names: str) -> dict[str, Any]:
    namespace: dict[str, Any] = {"__name__": "finance"}
    for name in names:
        exec(compile(read_snippet(root, name), name, "exec", dont_inherit=True), namespace)
    return namespace


@pytest.fixture
def flask(root: Path) -> Iterator[Any]:
    namespace = run_snippets(root, "flask", "foreign-webhook")
    yield namespace["app"].test_client()
    namespace["Session"].kw["bind"].dispose()


@pytest.fixture
def fastapi(root: Path) -> Iterator[TestClient]:
    namespace = run_snippets(root, "fastapi", "foreign-cloudevent")
    with TestClient(namespace["app"], raise_server_exceptions=False) as client:
        yield client
        client.portal.call(namespace["Session"].kw["bind"].dispose)


def sign(body: str) -> dict[str, str]:
    now = datetime.now(UTC)
    signature = Webhook(SECRET).sign("msg_1", now, body)
    return {"webhook-id": "msg_1", "webhook-timestamp": str(int(now.timestamp())), "webhook-signature": signature}


def list_payments(connection: Connection) -> list[int]:
    return [order for (order,) in connection.execute("SELECT order_id FROM payments")]


def test_flask_inbox_answers_400_to_a_foreign_format(flask) -> None:
    assert flask.post("/events", data=WEBHOOK, headers=sign(WEBHOOK)).status_code == 400


def test_fastapi_inbox_answers_400_to_a_foreign_format(fastapi) -> None:
    assert fastapi.post("/events", content=WEBHOOK, headers=sign(WEBHOOK)).status_code == 400


def test_receivers_answer_422_to_an_event_that_they_refuse(flask, fastapi) -> None:
    def refuse():
        raise EventRefusedError("Unknown order")

    flask.application.post("/refused")(refuse)
    fastapi.app.post("/refused")(refuse)

    assert flask.post("/refused").status_code == fastapi.post("/refused").status_code == 422


def test_verify_accepts_a_single_secret() -> None:
    verify(SECRET, sign(WEBHOOK), WEBHOOK.encode())

    with pytest.raises(SignatureError):
        verify(SECRET, sign("{}"), WEBHOOK.encode())


def test_foreign_webhook_takes_effect_once(flask, connection: Connection) -> None:
    for _ in range(2):
        assert flask.post("/erp", data=WEBHOOK, headers=sign(WEBHOOK)).status_code == 204

    assert list_payments(connection) == [7]


def test_foreign_webhook_is_processed_again_after_a_rollback(flask, connection: Connection) -> None:
    invalid = WEBHOOK.replace("7", "-7")
    assert flask.post("/erp", data=invalid, headers=sign(invalid)).status_code == 500

    assert flask.post("/erp", data=WEBHOOK, headers=sign(WEBHOOK)).status_code == 204
    assert list_payments(connection) == [7]


def test_foreign_webhook_needs_a_valid_signature(flask, connection: Connection) -> None:
    assert flask.post("/erp", data=WEBHOOK, headers=sign("{}")).status_code == 401
    assert list_payments(connection) == []


@pytest.mark.parametrize(
    ("body", "status"),
    [("<xml/>", 400), ('{"type": "invoice.paid"}', 400), ("[]", 204), ('{"type": "invoice.sent"}', 204)],
)
def test_unknown_webhook_is_no_server_error(flask, body: str, status: int) -> None:
    assert flask.post("/erp", data=body, headers=sign(body)).status_code == status


def test_cloudevent_takes_effect_once_in_either_mode(fastapi, connection: Connection) -> None:
    structured = TOKEN | {"Content-Type": "application/cloudevents+json"}
    binary = TOKEN | {"ce-specversion": "1.0", "ce-id": "A-1", "ce-source": "/erp", "ce-type": "invoice.paid"}

    assert fastapi.post("/erp", json={"order": 7}, headers=binary).status_code == 204
    assert fastapi.post("/erp", content=json.dumps(CLOUDEVENT), headers=structured).status_code == 204
    assert list_payments(connection) == [7]


def test_cloudevents_of_different_sources_may_share_an_id(fastapi, connection: Connection) -> None:
    for source in ("/erp", "/crm"):
        fastapi.post("/erp", json=CLOUDEVENT | {"source": source}, headers=TOKEN)

    assert list_payments(connection) == [7, 7]


def test_structured_cloudevent_may_repeat_its_attributes_as_headers(fastapi, connection: Connection) -> None:
    headers = TOKEN | {"Content-Type": "application/cloudevents+json", "ce-id": "A-1"}

    assert fastapi.post("/erp", content=json.dumps(CLOUDEVENT), headers=headers).status_code == 204
    assert list_payments(connection) == [7]


def test_cloudevent_of_another_type_is_acknowledged(fastapi, connection: Connection) -> None:
    assert fastapi.post("/erp", json=CLOUDEVENT | {"type": "invoice.sent"}, headers=TOKEN).status_code == 204
    assert list_payments(connection) == []


def test_cloudevent_needs_the_token(fastapi, connection: Connection) -> None:
    assert fastapi.post("/erp", json=CLOUDEVENT).status_code == 401
    assert list_payments(connection) == []


@pytest.mark.parametrize("body", ["<xml/>", "[]", WEBHOOK, *(json.dumps(CLOUDEVENT | {"id": id_}) for id_ in (1, ""))])
def test_cloudevent_receiver_answers_400_to_another_format(fastapi, body: str) -> None:
    assert fastapi.post("/erp", content=body, headers=TOKEN).status_code == 400


def test_sequence_check_keeps_the_correction_and_the_payment_behind_it(root: Path, connection: Connection) -> None:
    connection.execute(
        """CREATE TABLE orders (
            account text, id text, total int, status text, sequence bigint, paid boolean, PRIMARY KEY (account, id))"""
    )
    apply = run_snippets(root, "sequence")["apply"]

    for type_, sequence, total in [("order.saved", 3, 12), ("order.paid", 2, None), ("order.saved", 1, -1)]:
        event = Event(
            id=str(sequence),
            source="/shop",
            type=type_,
            version=1,
            entity=("order", "7"),
            sequence=sequence,
            occurred_at=datetime.now(UTC),
            data={"total": total, "status": "cancelled" if sequence == 3 else "open"},
        )
        apply(event, connection)
    apply(replace(event, account="acme"), connection)

    orders = connection.execute("SELECT account, total, status, paid FROM orders ORDER BY account").fetchall()
    assert orders == [("", 12, "cancelled", True), ("acme", -1, "open", None)]


def test_payment_of_an_unknown_order_is_refused(root: Path, connection: Connection) -> None:
    connection.execute("CREATE TABLE orders (account text, id text, paid boolean)")
    event = Event(
        id="2",
        source="/shop",
        type="order.paid",
        version=1,
        entity=("order", "7"),
        sequence=2,
        occurred_at=datetime.now(UTC),
        data={},
    )

    with pytest.raises(EventRefusedError):
        run_snippets(root, "sequence")["apply"](event, connection)
