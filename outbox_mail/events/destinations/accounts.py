"""Gives each account its own name, limits and login session at the destinations with ``per_account = true``."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple, TypeVar

from outbox_mail.outbox.accounts import format_full_name, parse_provider_name
from outbox_mail.outbox.deliver.account_providers import AccountProvider
from outbox_mail.outbox.deliver.provider import Provider
from outbox_mail.outbox.limits.rate_limits import SendLimit

T = TypeVar("T")

_IDLE_SECONDS: Final = 3600.0
"""The time without an event after which an account's session is forgotten. APIs limit how often one may log in."""


def copy_for_account(destination: T, account: str | None) -> T:
    """Return a copy of a destination with a new login session, or the destination itself if it cannot log in."""
    make_copy = getattr(destination, "copy_for_account", None)
    return make_copy(account) if make_copy else destination


class _Copy(NamedTuple):
    destination: Provider
    used_at: float


class AccountDestinations:
    """The ``AccountProviders`` of the event channel. Accounts share the destination's URL, and so its connections."""

    def __init__(self, destinations: Mapping[str, Provider], limits: Mapping[str, SendLimit]) -> None:
        """``limits`` has an entry for each destination with ``per_account = true``."""
        self._destinations, self._limits = destinations, limits
        self._lock = threading.Lock()
        self._copies: dict[str, _Copy] = {}

    def predict_name(self, provider: str, account: str | None) -> str | None:
        """Return the account's full name at a destination, or None if accounts share that destination."""
        return format_full_name(provider, account) if provider in self._limits else None

    def get_limit(self, name: str) -> SendLimit | None:
        """Return the destination's configured limits, which apply to each account separately."""
        destination = parse_provider_name(name).provider
        limit = self._limits[destination]
        return None if limit == SendLimit() else limit

    def use_provider(self, message: Any) -> AbstractContextManager[AccountProvider | None]:
        """Provide the account's copy of the delivery's destination, or None if accounts share that destination."""
        name = self.predict_name(message.destination, message.account)
        if name is None:
            return nullcontext()
        # Under the lock, concurrent events get the same session, and so share one login.
        with self._lock:
            if name in self._copies:
                destination = self._copies[name].destination
            else:
                destination = copy_for_account(self._destinations[message.destination], message.account)
            self._copies[name] = _Copy(destination, time.monotonic())
        return nullcontext(AccountProvider(name, destination))

    def close_idle(self) -> None:
        """Forget the sessions of idle accounts."""
        used_since = time.monotonic() - _IDLE_SECONDS
        with self._lock:
            self._copies = {name: each for name, each in self._copies.items() if each.used_at > used_since}

    def close(self) -> None:
        """Do nothing, because the connections belong to the destinations."""
