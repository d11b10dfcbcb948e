"""Silent, slow and endless HTTP responses take bounded time and memory."""

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.net.http.client import MAX_RESPONSE_BYTES, HttpClient
from outbox_mail.testing.apis.server import ApiServer, Fault
from tests.support.echo_server import client, post, server

__all__ = ["client", "server"]


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize("fault", [Fault.SILENT, Fault.DRIP])
def test_deadline_applies_to_every_server_fault(fault: Fault, client: HttpClient, server: ApiServer) -> None:
    server.next(fault)
    deadline = Deadline.after(1)
    with pytest.raises(ProviderError) as caught:
        client.post(f"{server.url}/", {}, b"x", deadline)
    assert caught.value.code == "outcome_unknown"
    assert caught.value.error_class == ErrorClass.UNKNOWN
    assert deadline.remaining_seconds() == 0


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
def test_endless_response_is_truncated(client: HttpClient, server: ApiServer) -> None:
    server.next(Fault.ENDLESS)
    answer = post(client, server)
    assert answer.status == 200
    assert answer.whole is False
    assert len(answer.body) == MAX_RESPONSE_BYTES
    assert post(client, server).whole
