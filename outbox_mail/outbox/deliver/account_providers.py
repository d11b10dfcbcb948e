"""The interface with which a channel gives accounts their own providers."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from outbox_mail.outbox.deliver.provider import Provider
from outbox_mail.outbox.limits.rate_limits import SendLimit


class AccountProvider(NamedTuple):
    """A provider that sends the messages of one account, and no others."""

    name: str
    """The full name, such as ``erp/acme``."""
    provider: Provider
    default_sender: str | None = None


class AccountProviders(Protocol):
    """Creates the providers of a channel's accounts when they are needed. Implementations must be thread-safe."""

    def predict_name(self, provider: str, account: str | None) -> str | None:
        """Return the full name that an unclaimed message will probably use instead of ``provider``, without I/O."""

    def get_limit(self, name: str) -> SendLimit | None:
        """Return the limits of the provider with this full name, as far as they are known without I/O."""

    def use_provider(self, message: Any) -> AbstractContextManager[AccountProvider | None]:
        """Provide the claimed message's own provider for one send, or None if it uses the configured providers.

        Raises ``DeliveryError`` if that cannot be decided.
        """

    def close_idle(self) -> None:
        """Close the connections of idle accounts, and forget their credentials. A monitor calls this every second."""

    def close(self) -> None:
        """Close the connections of all accounts."""
