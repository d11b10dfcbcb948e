"""An API destination does not repeat a write that may have taken effect."""

from __future__ import annotations

import httpx
import pytest

from outbox_mail.errors import ErrorClass
from outbox_mail.events import PostponeEvent, RetryLater, SessionExpiredError
from outbox_mail.testing.api_functions import run_api_function
from outbox_mail.testing.apis.server import Fault
from tests.support.api_destinations import build, catch_failure, server

__all__ = ["build", "server"]

ORDER = {"type": "order.placed", "entity": ("order", 42), "data": {}}
SIGNALS = {
    "retry later": lambda: RetryLater(30),
    "postpone": lambda: PostponeEvent(30),
    "session expired": SessionExpiredError,
}
each_signal = pytest.mark.parametrize("signal", SIGNALS.values(), ids=SIGNALS)


@each_signal
@pytest.mark.parametrize(
    ("status", "outcome"),
    [
        *((status, "failed") for status in (200, 201, 302, 500, 502, 504)),
        *((status, "wait") for status in (409, 423, 429, 503)),
    ],
)
def test_function_can_wait_only_after_a_write_that_was_refused(signal, status: int, outcome: str) -> None:
    def send(event, client):
        client.post("orders", extensions={"accept_statuses": [status]})
        raise signal()

    responses = [httpx.Response(status)]
    assert run_api_function(send, **ORDER, responses=responses, at_most_once=True).outcome == outcome
    assert run_api_function(send, **ORDER, responses=responses).outcome == "wait"


def test_destination_still_pauses_after_an_unknown_outcome() -> None:
    def send(event, client):
        client.post("orders")
        raise RetryLater(30)

    result = run_api_function(send, **ORDER, responses=[httpx.Response(200)], at_most_once=True)
    assert result.outcome == "failed"
    assert result.error.pause_seconds == 30


@each_signal
@pytest.mark.parametrize("is_reachable", [True, False])
def test_sdk_can_wait_only_if_no_response_was_lost(signal, is_reachable: bool, build, server) -> None:
    def refuse(request):
        raise httpx.ConnectTimeout("timed out") from TimeoutError()

    def send(event, client):
        with httpx.Client(transport=None if is_reachable else httpx.MockTransport(refuse), trust_env=False) as sdk:
            try:
                sdk.post(server.url, timeout=httpx.Timeout(60, read=0.05))
            except httpx.TransportError:
                raise signal() from None

    destination = build(send, url=None, allow=None)
    for fault in (Fault.SILENT, Fault.UNANSWERED):
        server.always = fault
        assert (catch_failure(destination, at_most_once=True).error_class is ErrorClass.UNKNOWN) is is_reachable
        assert catch_failure(destination).error_class is not ErrorClass.UNKNOWN


@pytest.mark.parametrize(("at_most_once", "outcome"), [(False, "wait"), (True, "failed")])
def test_login_does_not_repeat_a_write_that_was_redirected(at_most_once: bool, outcome: str) -> None:
    def send(event, client):
        client.post("orders", follow_redirects=True)

    logins = []
    responses = [httpx.Response(303, headers={"Location": "/orders/1"}), httpx.Response(401)]
    result = run_api_function(send, **ORDER, login=logins.append, responses=responses, at_most_once=at_most_once)

    assert [request.method for request in result.requests] == ["POST", "GET"]
    assert result.outcome == outcome
    assert len(logins) == 2
