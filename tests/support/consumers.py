"""Delivers events to a consumer, as a signed webhook request or through a Python destination."""

import time

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.events.cloudevents import serialize_cloudevent
from outbox_mail.events.destinations.python import PythonDestination
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.events.signing import sign
from outbox_mail.outbox.deliver.provider import Deadline, SendResult

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
SignedRequest = tuple[dict[str, str], bytes]


class ManualDeadline(Deadline):
    """A deadline that the test can move into the past at a chosen step."""

    def expire(self, *, seconds_ago: float) -> None:
        object.__setattr__(self, "at", time.monotonic() - seconds_ago)


def sign_request(event: OutgoingEvent) -> SignedRequest:
    body = serialize_cloudevent(event)
    return sign([SECRET], str(event.id), int(time.time()), body), body


def send_event(destination: PythonDestination, event: OutgoingEvent, seconds: float = 60) -> SendResult:
    return destination.send(event, Deadline.after(seconds))


def capture_failure(
    destination: PythonDestination, event: OutgoingEvent, seconds: float = 60
) -> tuple[str, ErrorClass]:
    with pytest.raises(ProviderError) as caught:
        send_event(destination, event, seconds)
    return caught.value.code, caught.value.error_class
