"""A webhook receiver's response takes bounded time and memory, and cannot expose a secret."""

import json

import pytest

from outbox_mail.events.destinations.http import HttpDestination
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.testing.apis.server import ApiServer, Fault, Reply
from tests.support.http_destinations import (
    ENVIRONMENT,
    EVENT,
    OLD,
    capture_send_error,
)
from tests.support.webhook_receiver import destination, server

__all__ = ["destination", "server"]


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
def test_endless_response_body_does_not_hide_status(destination: HttpDestination, server: ApiServer) -> None:
    server.next(Fault.ENDLESS)
    assert destination.send(EVENT, Deadline.after(60)).response_status == 200


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
def test_echoed_secret_is_redacted(destination: HttpDestination, server: ApiServer) -> None:
    server.next(Reply(400, {"headers": {"Authorization": ENVIRONMENT["TOKEN"]}, "wanted": OLD, "at": "/?tenant=7"}))
    server.next(Reply(400, json.dumps(OLD.removeprefix("whsec_")).replace("/", r"\/").encode()))
    server.next(Reply(400, b"\x1b[2J" + b"x" * 290 + OLD.encode()))
    for _ in range(3):
        text = str(capture_send_error(destination))
        assert "t0ken" not in text
        assert OLD[6:20] not in text
        assert "tenant=7" not in text
        assert text.isprintable()
        assert len(text) < 330
