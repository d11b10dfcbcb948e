"""An HTTP endpoint that records the events it receives, in order."""

from typing import Final, NamedTuple
from uuid import UUID

from outbox_mail.events.cloudevents import parse_cloudevent
from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply
from tests.support.soak.rate_limits import LimitedApiServer

_REJECT_EVERY: Final = 3
"""A rejecting endpoint rejects every order whose id is a multiple of this."""


class EventRecord(NamedTuple):
    """An event's id, order id and sequence number."""

    id: UUID
    order: int
    number: int


class Endpoint(FakeApi):
    """Accepts every event, except those of some orders while ``rejecting`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.accepted: list[EventRecord] = []
        self.rejecting = False

    def answer(self, received: ReceivedRequest) -> Reply:
        """Accept or reject one event."""
        record = _parse_event(received)
        if self.rejecting and record.order % _REJECT_EVERY == 0:
            return Reply(422, {"error": "unknown order"})
        self.accepted.append(record)
        return Reply(204)


class Receiver(LimitedApiServer):
    """The endpoint's HTTP server, with fault injection."""

    def __init__(self) -> None:
        self.endpoint = Endpoint()
        super().__init__(self.endpoint)

    def list_requests(self) -> list[EventRecord]:
        """Return every event received, accepted or not, in order of arrival."""
        return [_parse_event(request) for request in self.seen]


def _parse_event(request: ReceivedRequest) -> EventRecord:
    event = parse_cloudevent(request.body)
    return EventRecord(UUID(event.id), int(event.entity[1]), event.sequence)
