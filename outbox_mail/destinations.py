"""The public API for writing an event destination plug-in."""

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, ProviderError
from outbox_mail.events.cloudevents import parse_cloudevent, serialize_cloudevent
from outbox_mail.events.destinations.base import Destination, DestinationCapabilities
from outbox_mail.events.event import Event, OutgoingEvent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult

__all__ = [
    "ConfigurationError",
    "Deadline",
    "Destination",
    "DestinationCapabilities",
    "ErrorClass",
    "Event",
    "FailureScope",
    "OutgoingEvent",
    "ProviderError",
    "SendResult",
    "TomlKeys",
    "parse_cloudevent",
    "serialize_cloudevent",
]
