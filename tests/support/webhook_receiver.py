"""A webhook receiver and an HTTP destination that sends to it."""

from collections.abc import Iterator

import pytest

from outbox_mail.events.destinations.http import HttpDestination
from outbox_mail.testing.apis.server import ApiServer
from tests.support.http_destinations import (
    Receiver,
    make_destination,
)


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with ApiServer(Receiver()) as server:
        yield server


@pytest.fixture
def destination(server: ApiServer) -> Iterator[HttpDestination]:
    destination = make_destination(
        f"{server.url}/hooks?tenant=7", headers={"Authorization": "env:TOKEN", "X-Shop": "1"}
    )
    yield destination
    destination.close()
