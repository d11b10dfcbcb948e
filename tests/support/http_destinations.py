"""An HTTP destination, a sample event, and receivers to send it to."""

import socket
import ssl
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.events.destinations.http import HttpDestination
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply

OLD, NEW = ("whsec_" + b64encode(letter * 16).decode() for letter in (b"\xfb\xff", b"\xbf\x3e"))
ENVIRONMENT = {"OLD": OLD, "NEW": NEW, "TOKEN": "Bearer t0ken-of-tests"}
EVENT = OutgoingEvent(
    id=UUID("01890a5d-ac96-774b-bcce-b302099a8057"),
    source="/shop",
    type="order.cancelled",
    version=2,
    declared_version=2,
    entity=("order", "42"),
    sequence=3,
    occurred_at=datetime(2026, 1, 31, 12, tzinfo=UTC),
    data='{"order": 42, "reason": "ödenmedi"}',
    destination="erp",
)


class Receiver(FakeApi):
    """A receiver that accepts every event."""

    def answer(self, received: ReceivedRequest) -> Reply:  # noqa: ARG002 - kept by the server
        return Reply(204)


def make_destination(url: str, **keys: Any) -> HttpDestination:
    table = {"url": url, "secrets": ["env:OLD"], "allow": ["127.0.0.0/8"]} | keys
    return HttpDestination.from_table("erp", table, ENVIRONMENT)


def capture_send_error(destination: HttpDestination, seconds: float = 60) -> ProviderError:
    with pytest.raises(ProviderError) as caught:
        destination.send(EVENT, Deadline.after(seconds))
    return caught.value


@contextmanager
def serve_response(answer: bytes, context: ssl.SSLContext | None = None) -> Iterator[int]:
    """Serve ``answer`` in response to one request, and yield the server's port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            connection, _ = listener.accept()
            connection.settimeout(60)
            try:
                with connection if context is None else context.wrap_socket(connection, server_side=True) as talk:
                    received = b""
                    while not received.endswith(b"}}"):
                        received += talk.recv(65536)
                    talk.sendall(answer)
            except OSError:
                connection.close()

        thread = threading.Thread(target=serve)
        thread.start()
        yield listener.getsockname()[1]
        thread.join(60)
