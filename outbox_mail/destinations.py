"""The public API for writing an event destination plug-in."""

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError
from outbox_mail.events.cloudevents import envelope, read
from outbox_mail.events.destinations.base import Capabilities, Destination
from outbox_mail.events.event import Event, Outgoing
from outbox_mail.outbox.deliver.provider import Deadline, SendResult

__all__ = [
    "Capabilities",
    "ConfigurationError",
    "Deadline",
    "Destination",
    "ErrorClass",
    "Event",
    "Outgoing",
    "ProviderError",
    "SendResult",
    "TomlKeys",
    "envelope",
    "read",
]
