"""What of a process' senders one destination may take: a slow one must not keep them from all others."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from outbox_mail.errors import BusyError
from outbox_mail.outbox.deliver.rate_limit_store import LocalBook, ShareLookup
from outbox_mail.outbox.deliver.rate_limiter import Limiter
from outbox_mail.outbox.deliver.rate_limits import RateLimits

_PATIENCE_SECONDS: Final = 0.1


class SharedSenders(Limiter):
    """The limits of all workers, and before them the ``own`` ones of this process.

    ``share`` says how many processes send: what one of them takes, times that, is what the relay may let pass.
    """

    def __init__(self, limits: RateLimits, book: LocalBook, *, own: Limiter, share: ShareLookup) -> None:
        super().__init__(limits, book)
        self._own, self._share = own, share
        self._slow: set[str] = set()
        """Where somebody waited in vain, and no send was quick since: nobody else waits."""

    @contextmanager
    def enter(self, provider: str, domains: Collection[str], *, patience_seconds: float) -> Iterator[None]:
        """As ``Limiter.enter``. Raises ``BusyError`` also when the destination has its part of the senders already."""
        with ExitStack() as entered:
            # First: a slot of all workers is one moment, and whoever has it must not wait for anything else.
            patience = 0 if provider in self._slow else _PATIENCE_SECONDS
            try:
                entered.enter_context(self._own.enter(provider, (), patience_seconds=patience))
            except BusyError as busy:
                self._slow.add(provider)
                if busy.pace_per_second is not None:
                    busy.pace_per_second *= self._share(provider).of
                raise
            entered.enter_context(super().enter(provider, domains, patience_seconds=patience_seconds))
            began_at = time.monotonic()
            yield
            if time.monotonic() - began_at < _PATIENCE_SECONDS:
                self._slow.discard(provider)
