"""The relay's database connection settings."""

from typing import Final

from outbox_mail.outbox.db.connections import SessionFactory
from outbox_mail.settings import Settings

_PLANNER_SETTINGS: Final = {
    # The partial indexes return rows in order, so no plan should sort the whole backlog.
    "enable_bitmapscan": "off",
    "enable_sort": "off",
    # Plan each prepared statement once: planning a poll takes three times as long as running it.
    "plan_cache_mode": "force_generic_plan",
}
# The broker timeout applies separately to connecting, authenticating and each response. A transaction idle for longer
# than all of them belongs to a frozen relay, and is aborted so that another relay can take its rows.
_BROKER_STEPS: Final = 5
# One thread serves all channels, so it cannot afford to wait for the tables of one.
_LOCK_TIMEOUT: Final = {"lock_timeout": "250ms"}


def build_session_factory(settings: Settings) -> SessionFactory:
    """Build the factory for the relay's database connections, without connecting."""
    seconds = settings.relay_database_timeout_seconds
    idle_seconds = _BROKER_STEPS * settings.broker_timeout_seconds + seconds
    return SessionFactory(
        settings.database_url.get_secret_value(),
        part="relay",
        timeout_seconds=seconds,
        parameters={
            "idle_in_transaction_session_timeout": f"{idle_seconds * 1000:.0f}",
            **_PLANNER_SETTINGS,
            **_LOCK_TIMEOUT,
        },
        pooler=settings.transaction_pooler,
    )
