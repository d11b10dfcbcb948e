"""The only domains that mail may be from, where the service has such a rule. Producers look at it, too."""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from outbox_mail.config.environment import as_meant
from outbox_mail.errors import ComposeError

SETTING: Final = "OUTBOX_MAIL_SENDER_DOMAINS"


@dataclass(frozen=True, slots=True)
class SenderDomains:
    """Domains in ASCII. With them, no row has the service speak, and sign, for another."""

    allowed: frozenset[str]

    def allow(self, address: str) -> bool:
        """Whether mail may be from this envelope address."""
        return address.rpartition("@")[2] in self.allowed

    def require(self, address: str) -> None:
        """Raise ``ComposeError`` (``sender_not_allowed``, permanent) if mail may not be from this envelope address."""
        if not self.allow(address):
            raise ComposeError(
                "sender_not_allowed",
                f"sender: {SETTING} does not name {address.rpartition('@')[2]}. Add it there, or mend the sender of "
                "the row or of the template's manifest, and requeue the message",
            )


def sender_domains_of_producer() -> SenderDomains | None:
    """Those of this process's environment, where it has the service's setting; None: any domain, or nobody knows."""
    return _of(value) if (value := os.environ.get(SETTING)) else None


@lru_cache(maxsize=8)
def _of(value: str) -> SenderDomains | None:
    domains = frozenset(domain.strip().lower() for domain in as_meant(value).split(",")) - {""}
    return SenderDomains(domains) if domains else None
