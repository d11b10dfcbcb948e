"""The providers of the settings, and how each stands."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from psycopg import Connection

from outbox_mail.mail.providers.config import named_providers
from outbox_mail.mail.providers.url import redact_url
from outbox_mail.operations.formatting import when
from outbox_mail.operations.holds.pause_resume import Hold, list_holds
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.outbox import process_registry
from outbox_mail.outbox.deliver.rate_limits import Limit
from outbox_mail.settings import Settings


@dataclass(frozen=True, slots=True)
class NamedProvider:
    """One provider; ``url`` is without its secrets."""

    name: str
    url: str
    rate_per_second: float | None
    concurrency: int | None
    holds: Sequence[Hold]
    """What keeps its mail from it just now: a person's pause, or that it fails."""

    @property
    def limit(self) -> str:
        """Its limits in words; nothing where it has none."""
        rate = [f"{self.rate_per_second:g}/s"] if self.rate_per_second else []
        return ", ".join([*rate, *([f"{self.concurrency} at once"] if self.concurrency else [])])

    @property
    def standing(self) -> str:
        """Why its mail waits, since when, and when it is tried again; nothing where it is free."""
        return "; ".join(
            f"{'paused' if hold.kind == 'pause' else 'in maintenance'} by {hold.held_by}: {hold.reason}"
            if hold.kind != "breaker"
            else f"fails since {when(hold.created_at)} ({hold.error_code}); next try {when(hold.probe_at)}"
            for hold in self.holds
        )


@dataclass(frozen=True, slots=True)
class Way:
    """One route in words: which mail it is for, and by whom that goes."""

    mail: str
    providers: str


def providers(connection: Connection[Any], settings: Settings) -> tuple[list[NamedProvider], list[Way]]:
    """All providers and routes, in their order. Asks no provider. Raises ``ConfigurationError`` as a worker would.

    Where the settings name none, they are those of the workers of the last day; nobody knows their URLs and routes.
    """
    in_force = [hold for hold in list_holds(connection) if hold.active and hold.scope == Scope.PROVIDER]
    if settings.provider_is_missing:
        of_workers = process_registry.providers(connection, fresh_seconds=process_registry.FORGOTTEN_AFTER_SECONDS)
        names = sorted({*of_workers, *(hold.value for hold in in_force)})
        return [NamedProvider(name, "", None, None, _of(name, in_force)) for name in names], []
    named = named_providers(settings)
    found = []
    for name, url in named.urls.items():
        limit = named.limits.providers.get(name, Limit())
        found.append(
            NamedProvider(name, redact_url(url), limit.rate_per_second, limit.concurrency, _of(name, in_force))
        )
    ways = [Way(*rule.in_words()) for rule in named.routes.rules]
    if not named.routes.rules or named.routes.rules[-1].conditions:
        ways.append(Way("all other mail" if ways else "all mail", ", then ".join(named.routes.providers)))
    return found, ways


def _of(provider: str, holds: Sequence[Hold]) -> Sequence[Hold]:
    return [hold for hold in holds if hold.value == provider]
