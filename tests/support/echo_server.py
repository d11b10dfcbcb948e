"""A server that accepts every request, and an HTTP client for it."""

from collections.abc import Iterator

import pytest

from outbox_mail.mail.providers.base import Deadline
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.testing.apis.server import ApiServer, FakeApi, ReceivedRequest, Reply

SECRET = "s3cr3t-k3y"


class Echo(FakeApi):
    """An API that accepts every request."""

    def answer(self, received: ReceivedRequest) -> Reply:
        return Reply(200, {"length": len(received.body)})


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with ApiServer(Echo()) as server:
        yield server


@pytest.fixture
def client(server: ApiServer) -> Iterator[HttpClient]:
    client = HttpClient(HttpOptions(server.url, SECRET, keep_seconds=3600))
    yield client
    client.close()


def post(client: HttpClient, server: ApiServer, body: bytes = b"x", seconds: float = 60) -> HttpResponse:
    return client.post(f"{server.url}/path", {"Authorization": SECRET}, body, Deadline.after(seconds))
