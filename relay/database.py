"""The relay's sessions."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.db.connections import Sessions
from outbox_mail.settings import Settings

# Nor may a plan sort the whole backlog: the partial indexes give every row in order.
_PLANS: Final = {"enable_bitmapscan": "off", "enable_sort": "off"}
# Connecting, logging in, and the answer each have the broker's timeout; a session that is silent for longer than all
# of them in the middle of a round belongs to a relay that was stopped, and its rows are given to another.
_BROKER_STEPS: Final = 5
# One thread serves all channels, so it cannot afford to wait for the tables of one.
_LOCK_TIMEOUT: Final = {"lock_timeout": "250ms"}


def relay_sessions(settings: Settings) -> Sessions:
    """Opens them; nothing is connected yet."""
    seconds = settings.relay_database_timeout_seconds
    idle_seconds = _BROKER_STEPS * settings.broker_timeout_seconds + seconds
    return Sessions(
        settings.database_url.get_secret_value(),
        part="relay",
        timeout_seconds=seconds,
        parameters={"idle_in_transaction_session_timeout": f"{idle_seconds * 1000:.0f}", **_PLANS, **_LOCK_TIMEOUT},
        pooler=settings.transaction_pooler,
    )
