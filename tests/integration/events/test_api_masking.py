"""The values that an API function has sent are masked in errors, although the event does not contain them."""

import gzip
import json
import tracemalloc

import httpx2
import pytest

from outbox_mail import get_event_statuses
from outbox_mail.errors import EventRefusedError
from outbox_mail.events.destinations.api.sent_values import SentRequests
from outbox_mail.events.outbox import EVENTS
from outbox_mail.testing.apis.server import Reply
from tests.integration.events.api_worker import start, sync
from tests.support.api_destinations import build, server

__all__ = ["build", "server", "start"]

NAME, IBAN = "Jördis Quandt", "DE89370400440532013000"
FIELDS = {"holder": NAME, "iban": IBAN, "reference": "4711"}
REJECTION = f"order 4711: holder {NAME} does not match iban {IBAN}"
MASKED = "order 4711: holder *** *** does not match iban ***"
XML = f'<a iban="{IBAN}"><holder><![CDATA[{NAME}]]></holder></a>'
REQUESTS = {
    "json": {"json": {"accounts": [FIELDS]}},
    "json without a type": {"content": json.dumps(FIELDS)},
    "json in a form": {"data": {"doc": json.dumps(FIELDS)}},
    "value that is also a key": {"json": {IBAN: FIELDS}},
    "form": {"data": FIELDS},
    "multipart": {"data": {"iban": IBAN}, "files": {"holder": (f"{NAME}.pdf", b"\xff\x00")}},
    "xml": {"content": XML},
    "malformed xml": {"content": f"<a>{NAME} & {IBAN}"},
    "text": {"content": f"{NAME};{IBAN}"},
    "latin-1": {"content": f"{NAME};{IBAN}".encode("latin-1")},
    "utf-16": {"content": XML.encode("utf-16")},
    "query": {"params": FIELDS},
    "query without names": {"url": f"accounts?{NAME}&{IBAN}"},
    "path": {"url": f"accounts/{NAME}/{IBAN}"},
    "field name in the path": {"url": "holders/ibans", "json": FIELDS},
}


def read_status(worker):
    sync(worker, "4711")
    [status] = get_event_statuses(worker.connection, entities=[("order", "4711")])
    return status


@pytest.mark.parametrize("options", REQUESTS.values(), ids=REQUESTS)
def test_sent_values_are_masked(options, start, server) -> None:
    server.next(Reply(422, REJECTION.encode()))

    status = read_status(start(lambda _, client: client.post(**{"url": "accounts", **options})))

    assert status.error == f"erp returned 422: {MASKED}"
    assert REJECTION in status.error_detail


def test_word_in_the_path_does_not_hide_a_missing_field(start, server) -> None:
    server.next(Reply(422, b"customer Quandt needs a customer_group"))

    status = read_status(start(lambda _, client: client.put("customers/quandt")))

    assert status.error == "erp returned 422: customer *** needs a customer_group"


def test_refusal_may_quote_an_earlier_request(start, server) -> None:
    def send(_event, client):
        client.post("accounts", json=FIELDS)
        raise EventRefusedError(client.get("result").text)

    server.api.respond = lambda _: Reply(200, REJECTION.encode())

    assert read_status(start(send)).error == MASKED


def test_breaker_does_not_store_sent_values(start, server, connection) -> None:
    server.next(Reply(401, REJECTION.encode()))

    sync(start(lambda _, client: client.post("accounts", json=FIELDS)), "4711")

    assert connection.execute(f"SELECT reason FROM {EVENTS.holds}").fetchall() == [(f"erp returned 401: {MASKED}",)]


@pytest.mark.parametrize(
    "options",
    [
        {"json": {"scan": "x" * 300_000, **FIELDS}},
        {"json": {"scan": "x" * 2_000_000, **FIELDS}},
        {"content": gzip.compress(json.dumps(FIELDS).encode()), "headers": {"Content-Encoding": "gzip"}},
    ],
)
def test_request_that_cannot_be_compared_masks_every_unfamiliar_word(options, start, server) -> None:
    server.next(Reply(422, f"{REJECTION} of jq@example.com".encode()))

    error = read_status(start(lambda _, client: client.post("accounts", **options))).error

    assert "422: order 4711" in error
    assert "Quandt" not in error
    assert IBAN not in error
    assert "jq@" not in error


def test_many_requests_are_not_kept_in_memory() -> None:
    sent = SentRequests(httpx2.URL("http://127.0.0.1/"))
    tracemalloc.start()
    try:
        for number in range(100):
            sent.add(httpx2.Request("POST", "http://127.0.0.1/", content=bytes([number]) * 200_000))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 5_000_000
