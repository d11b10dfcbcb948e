"""Converts events to their latest schema version before sending, for receivers that cannot do so themselves."""

from __future__ import annotations

from dataclasses import replace

from outbox_mail.errors import ErrorClass, EventVersionError, ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.events.upcast import VERSION_ERROR_CODE, get_latest_version, upcast_event
from outbox_mail.net.oauth_store import find_oauth_client
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.outbox.write.text_encoding import encode_json


class UpcastingDestination:
    """Wraps a destination and converts each event to its latest version with the registered ``@upcast`` functions."""

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self.capabilities = destination.capabilities
        self.oauth_client = find_oauth_client(destination)

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Convert the event to its latest schema version and send it. Any other event keeps its version and data."""
        latest = get_latest_version(event.type)
        if event.version < latest:
            event = _upcast_to_latest_version(event)
        elif event.version > latest > 1:
            event = replace(event, is_newer_than_upcasters=True)
        return self.destination.send(event, deadline)

    def close(self) -> None:
        """Close the wrapped destination."""
        self.destination.close()


def _upcast_to_latest_version(event: OutgoingEvent) -> OutgoingEvent:
    try:
        newest = upcast_event(event.to_received_event())
        return replace(event, data=encode_json(newest.data), version=newest.version)
    except EventVersionError as error:
        raise ProviderError(VERSION_ERROR_CODE, str(error), error_class=ErrorClass.OPERATOR) from None
    except Exception as error:
        # Omit the exception message, which may contain event data.
        raise ProviderError(
            "upcast_error",
            f"an @upcast function raised {type(error).__name__} while converting version {event.version} of "
            f"{event.type}. Update the function to handle this event's data",
            error_class=ErrorClass.TRANSIENT,
        ) from error
