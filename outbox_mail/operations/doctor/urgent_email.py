"""Check that high-priority email starts sending in time."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import QUEUES, RECENT_MINUTES, Priority
from outbox_mail.operations.doctor.finding import CheckResult, Topic, format_duration, report_ok, report_warning
from outbox_mail.operations.status.processes import ProcessHealth, ProcessRecord, read_process_health
from outbox_mail.operations.status.urgent_email import (
    WaitingEmail,
    count_slow_urgent_emails,
    find_oldest_urgent_email,
    is_queue_moving,
)
from outbox_mail.outbox.heartbeat import HEARTBEAT_SECONDS
from outbox_mail.outbox.process_registry import FAILING
from outbox_mail.settings import Settings

_NAME: Final = "urgent email"
_LATE_SECONDS: Final = 5.0
"""The guaranteed 2 s, plus time for a provider's slot to become free."""
_LATE_AFTER_FAILURE_SECONDS: Final = 25.0
"""The 20 s that are guaranteed if a failing worker took the email's id, plus a margin."""
_MOVING_SECONDS: Final = 10.0
"""A burst counts as draining if one of its emails was claimed or sent within this time."""
_MISSED_HEARTBEAT_SECONDS: Final = 1.5 * HEARTBEAT_SECONDS
_RECENT_FAILURE_SECONDS: Final = 120.0


def check_urgent_email(connection: Connection[Any], settings: Settings) -> CheckResult:
    """Warn if a high-priority email has waited for longer than guaranteed, except in a burst that is draining."""
    email = find_oldest_urgent_email(connection)
    if email is None or email.waited_seconds <= _LATE_SECONDS:
        return _report_recent_delays(connection)
    processes = read_process_health(connection, stale_seconds=settings.health_stale_seconds)
    failing_worker = _find_failing_worker(processes)
    if failing_worker is not None and email.waited_seconds <= _LATE_AFTER_FAILURE_SECONDS:
        return _report_recent_delays(connection)
    if is_queue_moving(connection, email, seconds=_MOVING_SECONDS):
        return _report_recent_delays(connection)
    return _report_late_email(email, processes, failing_worker)


def _find_failing_worker(processes: ProcessHealth) -> ProcessRecord | None:
    """Return a worker that cannot claim messages or has just gone silent, and so may have taken ids with it."""
    for worker in (*processes.alive["worker"], *processes.stale["worker"]):
        is_failing = worker.details.get(FAILING) or worker.idle_seconds > _MISSED_HEARTBEAT_SECONDS
        if is_failing and worker.idle_seconds < _RECENT_FAILURE_SECONDS:
            return worker
    return None


def _report_late_email(
    email: WaitingEmail, processes: ProcessHealth, failing_worker: ProcessRecord | None
) -> CheckResult:
    """Say what the email is waiting for, and what to do about it."""
    topic = Topic.PROCESSES
    if not processes.alive["worker"]:
        awaited = "a worker"
        advice = "Start a worker"
    elif email.limited_by is not None and processes.alive["relay"]:
        topic = Topic.LATENCY
        awaited = f"capacity at {email.limited_by}"
        advice = (
            f"Check whether {email.limited_by} is slow or throttling you. If it has a rate_per_second or concurrency "
            "in the providers file (OUTBOX_MAIL_PROVIDERS), raise it. Otherwise, start more workers"
        )
    elif not email.is_published:
        awaited = "the relay"
        advice = "Check that a relay is running, and look in its log for database or Redis errors"
    elif failing_worker is not None:
        awaited = "a worker"
        advice = (
            f"{failing_worker.name} is failing and may have taken the email. Check that it can reach PostgreSQL, or "
            "stop it so that the other workers take over"
        )
    else:
        topic = Topic.LATENCY
        awaited = "a worker"
        advice = (
            "Slow sends may be occupying all of the provider's slots: check the provider, or add workers. "
            f"If your own Celery workers deliver email, start a dedicated worker for {QUEUES[Priority.HIGH]}"
        )
    waited = f"the oldest has waited {format_duration(email.waited_seconds)} for {awaited}"
    return report_warning(_NAME, waited, advice, f"urgent email is late: {waited}").about(topic)


def _report_recent_delays(connection: Connection[Any]) -> CheckResult:
    """Mention slow emails without a warning, because a burst or the provider's own latency may explain them."""
    slow = count_slow_urgent_emails(connection, slow_seconds=_LATE_SECONDS)
    if not slow.emails:
        return report_ok(_NAME, "none is late")
    summary = (
        f"{slow.emails:,} urgent {'email' if slow.emails == 1 else 'emails'} took up to "
        f"{format_duration(slow.longest_seconds)} to be sent in the last {RECENT_MINUTES} minutes"
    )
    return report_ok(_NAME, summary, summary)
