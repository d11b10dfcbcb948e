"""Gives each account its own email provider, and limits the connections that idle accounts hold."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from time import monotonic
from typing import Final

from outbox_mail.mail.accounts.client import AccountClient
from outbox_mail.mail.accounts.lookups import AccountLookups
from outbox_mail.mail.staging_safeguards import GuardedProvider, load_staging_restrictions
from outbox_mail.outbox.accounts import OWN_EMAIL_PROVIDER, format_full_name, parse_provider_name
from outbox_mail.outbox.deliver.account_providers import AccountProvider
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.limits.rate_limits import SendLimit
from outbox_mail.settings import Settings

_IDLE_SECONDS: Final = 2.0
_MAX_CONNECTIONS: Final = 300
"""Above this total, idle accounts are disconnected early. A process is often limited to 1,024 file descriptors."""


@dataclass(slots=True)
class _Usage:
    senders: int = 0
    connections: int = 0
    """The highest number of concurrent senders, which is the most connections that the client can have."""
    used_at: float = 0.0


class EmailAccountProviders:
    """Implements ``AccountProviders`` with the function that ``OUTBOX_MAIL_ACCOUNT_PROVIDER`` names."""

    def __init__(self, settings: Settings) -> None:
        """Import the function. Raises ``ConfigurationError`` if it is missing or unsuitable."""
        self._lookups = AccountLookups(settings.account_provider)
        self._staging = load_staging_restrictions(settings)
        self._connected: dict[AccountClient, _Usage] = {}
        """The clients that may have connections, least recently used first. Their settings may have been replaced."""
        self._connections = 0
        self._lock = threading.Lock()

    def predict_name(self, provider: str, account: str | None) -> str | None:  # noqa: ARG002 - part of the protocol
        """Return the full name of the account's provider, unless it last used the configured providers."""
        limits = self._lookups.limits
        if not account or (account in limits and limits[account] is None):
            return None
        return format_full_name(OWN_EMAIL_PROVIDER, account)

    def get_limit(self, name: str) -> SendLimit | None:
        """Return the last known limits of the provider with this full name."""
        parsed = parse_provider_name(name)
        return (
            self._lookups.limits.get(parsed.account)
            if parsed.account and parsed.provider == OWN_EMAIL_PROVIDER
            else None
        )

    def use_provider(self, message: ClaimedMessage) -> AbstractContextManager[AccountProvider | None]:
        """Provide the claimed email's own provider. A probe gets fresh settings, which the tenant may have fixed."""
        if not message.account:
            return nullcontext()
        hold = message.get_holds().get(format_full_name(OWN_EMAIL_PROVIDER, message.account))
        return self.use_account(message.account, refresh=hold is not None and hold.may_probe)

    @contextmanager
    def use_account(self, account: str, *, refresh: bool = False) -> Iterator[AccountProvider | None]:
        """Provide an account's own provider with the staging rules applied, or None for the configured providers.

        Raises ``DeliveryError`` with the code ``account_not_found`` or ``account_lookup_failed``.
        """
        client = self._lookups.find_client(account, refresh=refresh)
        if client is None:
            yield None
            return
        provider = GuardedProvider(client, self._staging) if self._staging else client
        with self._lock:
            usage = self._connected[client] = self._connected.pop(client, _Usage())
            usage.senders += 1
            if usage.senders > usage.connections:
                usage.connections += 1
                self._connections += 1
        try:
            if self._connections > _MAX_CONNECTIONS:
                self._disconnect_unused(_IDLE_SECONDS)
            yield AccountProvider(format_full_name(OWN_EMAIL_PROVIDER, account), provider, client.default_sender)
        finally:
            with self._lock:
                usage.senders -= 1
                usage.used_at = monotonic()

    def close_idle(self) -> None:
        """Close idle connections, and forget the expired settings of idle accounts."""
        self._disconnect_unused(_IDLE_SECONDS)
        with self._lock:
            connected = set(self._connected)
        for client in connected:
            client.close_surplus(_IDLE_SECONDS)
        self._lookups.forget_expired(connected)

    def close(self) -> None:
        """Close the connections of all accounts that are not sending."""
        self._disconnect_unused(0)

    def _disconnect_unused(self, idle_seconds: float) -> None:
        """Close the clients that have been idle for this long, and further idle ones if there are too many."""
        unused = []
        with self._lock:
            cutoff_at = monotonic() - idle_seconds
            for client, usage in list(self._connected.items()):
                if not usage.senders and (usage.used_at <= cutoff_at or self._connections > _MAX_CONNECTIONS):
                    self._connections -= self._connected.pop(client).connections
                    unused.append(client)
        # A sender may take one of these clients meanwhile. Closing leaves a connection that is in use alone.
        for client in unused:
            client.close()
