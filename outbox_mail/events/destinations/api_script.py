"""Run an API destination's function against scripted responses, for previews and tests."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

import httpx

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.outbox.deliver.provider import Deadline

Outcome = Literal["sent", "failed", "retry", "wait"]

_DEADLINE_SECONDS: Final = 600.0


@dataclass(frozen=True, slots=True)
class ApiFunctionResult:
    """The result of one delivery attempt against scripted responses."""

    outcome: Outcome
    """The outcome of the delivery. ``retry`` counts as an attempt, and ``wait`` does not."""
    requests: list[httpx.Request]
    remote_id: str | None = None
    """The id that the function returned."""
    error: ProviderError | None = None
    """The error that a worker would record. Its ``__cause__`` is the exception that the function raised.

    The code is ``event_postponed`` after ``PostponeEvent``, and ``retry_after_seconds`` is the requested delay.
    """


class ResponseScript:
    """Answers requests from a list instead of the network. An httpx exception in the list is a network failure."""

    def __init__(self, responses: Iterable[httpx.Response | httpx.TransportError]) -> None:
        self.unused = deque(responses)
        self.requests: list[httpx.Request] = []
        self.unanswered: httpx.Request | None = None
        """The first request for which no response was left."""

    def answer(self, request: httpx.Request, _deadline: Deadline) -> HttpResponse:
        """Record the request and return the next response. Raises ``ProviderError`` for a network failure."""
        # The client changes a request in place when it repeats it after a login.
        copy = httpx.Request(request.method, request.url, headers=request.headers, content=request.content)
        self.requests.append(copy)
        if not self.unused:
            self.unanswered = self.unanswered or copy
            raise ProviderError("no_scripted_response", "the function made more requests than there are responses")
        response = self.unused.popleft()
        if isinstance(response, httpx.ConnectError | httpx.ConnectTimeout):
            raise ProviderError("http_connect_failed", "the connection failed", error_class=ErrorClass.UNAVAILABLE)
        if isinstance(response, httpx.TransportError):
            raise ProviderError("outcome_unknown", "the response was lost", error_class=ErrorClass.UNKNOWN)
        pairs = tuple((name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in response.headers.raw)
        return HttpResponse(response.status_code, dict(pairs), response.read(), header_pairs=pairs)

    def deliver(self, destination: Destination, event: OutgoingEvent) -> ApiFunctionResult:
        """Make one attempt to deliver the event to a destination whose requests this script answers."""
        try:
            result = destination.send(event, Deadline.after(_DEADLINE_SECONDS))
        except ProviderError as error:
            return ApiFunctionResult(_get_outcome(error, event), self.requests, error=error)
        return ApiFunctionResult("sent", self.requests, result.remote_id)


def _get_outcome(error: ProviderError, event: OutgoingEvent) -> Outcome:
    if error.error_class is ErrorClass.PERMANENT or (error.error_class is ErrorClass.UNKNOWN and event.at_most_once):
        return "failed"
    return "wait" if error.error_class in {ErrorClass.UNAVAILABLE, ErrorClass.OPERATOR} else "retry"
