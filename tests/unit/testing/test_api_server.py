"""``ApiServer`` stops although its clients keep their connections."""

import socket

from outbox_mail.testing.apis.server import ApiServer
from tests.support.api_destinations import Api


def test_connection_that_is_accepted_during_the_shutdown_is_closed() -> None:
    with ApiServer(Api()) as server:
        server.stopping.set()
        port = int(server.url.rpartition(":")[2])

        with socket.create_connection(("127.0.0.1", port), timeout=5) as client:
            assert client.recv(1) == b""
