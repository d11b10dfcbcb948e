"""Old versions of events become the newest one before they leave, for receivers that can't do it themselves."""

from __future__ import annotations

from dataclasses import replace

from outbox_mail.errors import ErrorClass, EventVersionError, ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.event import Outgoing
from outbox_mail.events.upcast import in_newest_version, newest_version
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.outbox.write.text_encoding import json_text


class InNewestVersion:
    """A destination that gets each event as the steps that ``upcast`` has marked leave it."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self.capabilities = destination.capabilities

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:
        """As ``Destination.send``. An event that no step is for leaves byte by byte as it was emitted."""
        if event.version < newest_version(event.type):
            event = _upcast(event)
        return self._destination.send(event, deadline)

    def close(self) -> None:
        """As ``Destination.close``."""
        self._destination.close()


def _upcast(event: Outgoing) -> Outgoing:
    try:
        newest = in_newest_version(event.received())
        return replace(event, data=json_text(newest.data), version=newest.version)
    except EventVersionError as error:
        raise ProviderError("event_version", str(error), error_class=ErrorClass.OPERATOR) from None
    except Exception as error:
        # The text of an exception may hold what the event says.
        raise ProviderError(
            "upcast_error",
            f"a step from version {event.version} of {event.type} raised {type(error).__name__}",
            error_class=ErrorClass.TRANSIENT,
        ) from error
