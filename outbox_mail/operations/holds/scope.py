"""The ``HoldScope`` enum. It has its own module so that the CLI can import it without loading a database driver."""

from enum import StrEnum


class HoldScope(StrEnum):
    """Specifies which messages a pause applies to: all messages, or those with a given template, provider and so on."""

    ALL = "all"
    TEMPLATE = "template"
    PROVIDER = "provider"
    TAG = "tag"
    ORDERING_KEY = "ordering_key"
    DESTINATION = "destination"
    """Selects events by their destination, in the same way that ``PROVIDER`` selects emails by their provider."""
    ACCOUNT = "account"
