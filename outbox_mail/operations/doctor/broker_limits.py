"""Check that Redis allows as many connections as the services need."""

from dataclasses import dataclass
from typing import Final

from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_warning
from outbox_mail.operations.status.processes import ProcessHealth
from outbox_mail.settings import Settings

_RELAY_CONNECTIONS: Final = 1
_BEAT_CONNECTIONS: Final = 2
_WORKER_CONNECTIONS: Final = 12
"""The connections of a worker process that applies rate limits, schedules retries and answers ``celery inspect``."""
_SECOND_CHANNEL_CONNECTIONS: Final = 5
"""The additional connections of a worker process that delivers both email and events."""
_MAX_USED_FRACTION: Final = 0.8
_ADVICE: Final = (
    "Raise maxclients or choose a plan with more connections, or run fewer worker processes. "
    "A rolling deployment needs connections for both the old and the new processes"
)


@dataclass(frozen=True, slots=True)
class ConnectionUsage:
    """The number of clients that are connected to a Redis server, and the number that it allows."""

    used: int
    limit: int


def estimate_peak_connections(
    processes: ProcessHealth | None, settings: Settings, usage: ConnectionUsage | None
) -> int:
    """Return the connections that the running processes need under load, assuming at least one of each kind.

    If none is running, the connections in use belong to other clients, and are added.
    """
    alive = processes.alive if processes else {}
    relays = max(1, len(alive.get("relay", ())))
    beats = max(1, len(alive.get("beat", ())))
    workers = max(settings.worker_processes, len(alive.get("worker", ())))
    per_worker = _WORKER_CONNECTIONS
    if settings.destinations and not settings.only_events:
        per_worker += _SECOND_CHANNEL_CONNECTIONS
    peak = relays * _RELAY_CONNECTIONS + beats * _BEAT_CONNECTIONS + workers * per_worker
    if usage and processes and not any(alive.values()):
        peak += usage.used
    return peak


def report_connection_usage(usage: ConnectionUsage | None, peak: int, summary: str) -> CheckResult:
    """Return the result of the broker check. ``summary`` describes the parts of the check that have passed."""
    if usage is None:
        return report_warning(
            "broker",
            f"{summary}; the connection limit was not checked, because Redis does not report it",
            f"Allow this Redis user to run INFO, or check that your plan allows at least {peak} connections",
        )
    details = f"{summary}; {usage.used} of {usage.limit} connections in use"
    if peak > usage.limit:
        return report_warning("broker", f"{details}, and with the services it may need {peak} under load", _ADVICE)
    if usage.used > _MAX_USED_FRACTION * usage.limit:
        return report_warning("broker", details, _ADVICE)
    return report_ok("broker", details)
