"""A local API server and a way to build API destinations from functions that a test defines."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from types import ModuleType
from typing import Any

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.registry import build_destination
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.testing.apis.server import ApiServer, FakeApi, ReceivedRequest, Reply
from outbox_mail.testing.destinations import build_sample_event


class Api(FakeApi):
    """An API whose behaviour a test sets through ``respond``."""

    def __init__(self) -> None:
        super().__init__()
        self.respond: Callable[[ReceivedRequest], Reply] = lambda _: Reply(200, {"id": "SO-1"})

    def answer(self, received: ReceivedRequest) -> Reply:
        return self.respond(received)


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with ApiServer(Api()) as running:
        yield running


@pytest.fixture
def build(server: ApiServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Destination]]:
    """Build a destination for ``server`` from functions and further keys. A key set to None is left out."""

    def build_with(send: Any, login: Any = None, *, environment: Any = (), **keys: Any) -> Destination:
        module = ModuleType("shop_api")
        module.__dict__.update(send=send, login=login)
        monkeypatch.setitem(sys.modules, "shop_api", module)
        table = {"url": f"{server.url}/api", "allow": ["127.0.0.1"], "call": "shop_api:send"}
        table |= {"login": login and "shop_api:login", **keys}
        table = {key: value for key, value in table.items() if value is not None}
        variables = {"SECRET": "configured-secret", **dict(environment)}
        return stack.enter_context(closing(build_destination("erp", table, variables)))

    with ExitStack() as stack:
        yield build_with


def deliver(destination: Destination, seconds: float = 60, **attributes: Any) -> SendResult:
    """Send a sample event with the given attributes."""
    return destination.send(replace(build_sample_event(), **attributes), Deadline.after(seconds))


def catch_failure(destination: Destination, seconds: float = 60, **attributes: Any) -> ProviderError:
    """Send a sample event that must fail, and return the error."""
    with pytest.raises(ProviderError) as caught:
        deliver(destination, seconds, **attributes)
    return caught.value
