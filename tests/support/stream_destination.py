"""Opens Redis Streams destinations and classifies their failures."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.registry import build_destination
from outbox_mail.outbox.deliver.classify import classify_error
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.testing.destinations import build_sample_event


@contextmanager
def open_stream_destination(url: str, **table: object) -> Iterator[Destination]:
    destination = build_destination("erp", {"url": "env:URL", "stream": "events", **table}, {"URL": url})
    yield destination
    destination.close()


def is_connection_failure(url: str, data: str = "{}") -> bool:
    with open_stream_destination(url) as destination, pytest.raises(ProviderError) as caught:
        destination.send(build_sample_event(data), Deadline.after(60))
    return classify_error(caught.value).is_connection_failure
