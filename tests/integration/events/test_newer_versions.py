"""An API function and an event whose version is newer than the destination's upcasters produce."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import httpx
import pytest

from outbox_mail import emit
from outbox_mail.events import ApiEvent, upcast
from outbox_mail.events.destinations.config import read_destinations
from outbox_mail.events.router import route_events
from outbox_mail.testing.api_functions import ApiFunctionResult, run_api_function
from tests.support.api_destinations import build, server
from tests.support.event_worker import Worker, worker

__all__ = ["build", "server", "worker"]

TYPE = "order.priced"
Function = Callable[[ApiEvent, httpx.Client], Any]


@upcast(TYPE, 1)
def rename_amount(data: dict[str, int]) -> dict[str, int]:
    return {"total": data["amount"]}


def send_euros(event: ApiEvent, client: httpx.Client) -> None:
    client.post("orders", json={"euros": event.data["total"]})


def send_euros_or_cents(event: ApiEvent, client: httpx.Client) -> None:
    total = event.data["total"]
    if event.version == 3:
        total //= 100
    client.post("orders", json={"euros": total})


def run(function: Function, *, requests: int, **arguments: Any) -> ApiFunctionResult:
    defaults = {"type": TYPE, "version": 3, "data": {"total": 1200}, "upcasts": __name__}
    responses = [httpx.Response(200, json={})] * requests
    return run_api_function(function, entity=("order", 1), responses=responses, **(defaults | arguments))


def emit_order(worker: Worker, number: int, *, version: int, total: int) -> Any:
    id_ = emit(worker.connection, TYPE, {"total": total}, entity=("order", number), version=version)
    route_events(worker.connection, read_destinations(worker.file, {}).configs)
    return id_


def test_newer_event_waits_for_a_worker_that_knows_its_version(worker: Worker, build, server) -> None:
    worker.destinations["erp"] = build(send_euros, upcasts=__name__)
    event = emit_order(worker, 1, version=3, total=1200)

    worker.deliver(event)

    delivery = worker.fetch(event)
    assert (delivery["status"], delivery["error_code"], delivery["attempt_count"]) == ("PENDING", "event_version", 0)
    assert f'@upcast("{TYPE}", 2)' in delivery["error_message"]
    assert server.connections == 0

    worker.destinations["erp"] = build(send_euros_or_cents, upcasts=__name__)
    worker.deliver(event)

    assert worker.fetch(event)["status"] == "SENT"


def test_newer_events_do_not_stop_other_entities(worker: Worker, build) -> None:
    worker.destinations["erp"] = build(send_euros, upcasts=__name__)
    for number in range(10):
        worker.deliver(emit_order(worker, number, version=3, total=1200))
    assert worker.connection.execute("SELECT kind FROM outbox_event_holds").fetchall() == []
    known = emit_order(worker, 10, version=2, total=12)

    worker.deliver(known)

    assert worker.fetch(known)["status"] == "SENT"


def test_status_reports_the_wait_and_its_remedy(worker: Worker, build) -> None:
    worker.destinations["erp"] = build(send_euros, upcasts=__name__)
    worker.deliver(emit_order(worker, 1, version=3, total=1200))

    output = " ".join(worker.run("status").out.split())

    assert "1 event waiting" in output
    assert "@upcast" in output


def test_function_that_reads_the_version_handles_it() -> None:
    [request] = run(send_euros_or_cents, requests=1).requests

    assert request.content == b'{"euros":12}'


def test_function_may_look_up_a_document_before_it_reads_the_version() -> None:
    def send(event: ApiEvent, client: httpx.Client) -> None:
        client.post("search", json=event.data, extensions={"read_only": True})
        send_euros_or_cents(event, client)

    assert run(send, requests=2).outcome == "sent"


def test_function_may_forward_the_whole_event() -> None:
    def send(event: ApiEvent, client: httpx.Client) -> None:
        client.post("orders", json=asdict(event) | {"occurred_at": None, "deadline_at": None})

    assert run(send, requests=1).outcome == "sent"


def test_function_that_needs_no_data_handles_any_version() -> None:
    assert run(lambda _, client: client.post("cancel").close(), requests=1).outcome == "sent"


@pytest.mark.parametrize("arguments", [{"type": "order.never-upcast"}, {"upcasts": None}], ids=["type", "destination"])
def test_any_version_is_sent_without_upcasters(arguments: dict[str, Any]) -> None:
    assert run(send_euros, requests=1, **arguments).outcome == "sent"


def test_logging_the_event_does_not_count_as_reading_its_version() -> None:
    def send(event: ApiEvent, client: httpx.Client) -> None:
        assert "version=3" in repr(event)
        send_euros(event, client)

    assert run(send, requests=0).outcome == "wait"


def test_function_cannot_swallow_the_wait() -> None:
    def send(event: ApiEvent, client: httpx.Client) -> None:
        with suppress(Exception):
            send_euros(event, client)

    assert run(send, requests=0).outcome == "wait"


def test_function_that_cannot_read_newer_data_uses_no_attempt() -> None:
    assert run(send_euros, requests=0, data={"cents": 1200}).outcome == "wait"


def test_at_most_once_event_waits_too() -> None:
    assert run(send_euros, requests=0, at_most_once=True).outcome == "wait"


def test_run_api_function_applies_upcasters() -> None:
    [request] = run(send_euros, requests=1, version=1, data={"amount": 12}).requests

    assert request.content == b'{"euros":12}'


def test_run_api_function_applies_no_upcasters_unless_the_destination_would() -> None:
    [request] = run(send_euros, requests=1, version=1, data={"total": 12}, upcasts=None).requests

    assert request.content == b'{"euros":12}'
