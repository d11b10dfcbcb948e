"""The overall health summary shared by ``status``, ``doctor`` and the console."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.doctor import (
    channels,
    delivery,
    destination_status,
    events,
    feedback,
    postgres_settings,
    queues,
    read_only,
)
from outbox_mail.operations.doctor.finding import CheckResult, Severity, Topic
from outbox_mail.operations.doctor.held_accounts import check_held_accounts
from outbox_mail.operations.status.processes import PROCESS_KINDS
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.settings import Settings

_TIMEOUT_SECONDS: Final = 10.0
_CHECKS: Final = (
    postgres_settings.check_disk,
    channels.check_locks,
    channels.check_relays,
    *queues.CHECKS,
    *delivery.CHECKS,
    feedback.check_bounces,
    events.check_routing,
    destination_status.check_destination_status,
)
_WORST_FIRST: Final = (Severity.PROBLEM, Severity.WARNING)


@dataclass(frozen=True, slots=True)
class HealthSummary:
    """The overall health of email and event delivery, with the problems that affect it."""

    ok: bool
    """True if all required processes are running and no delivery is paused, late or failing."""
    sentence: str
    parts: Sequence[CheckResult]
    """The problems and warnings that were found, most severe first. The list is empty if the outbox is healthy.

    Provider responses are omitted because they may contain personal data.
    """

    @property
    def level(self) -> Severity:
        """The highest severity among the problems and warnings, or OK if there are none."""
        return self.parts[0].level if self.parts else Severity.OK

    @property
    def database_trouble(self) -> CheckResult | None:
        """The finding that says why heartbeats cannot be trusted, such as a read-only database."""
        return next((part for part in self.parts if part.topic is Topic.DATABASE), None)

    @property
    def troubled_destinations(self) -> set[str]:
        """The names of the event destinations that have a problem, even if their circuit breaker is closed."""
        return {part.subject for part in self.parts if part.topic is Topic.DESTINATION}


def assess_health(connection: Connection[Any], settings: Settings) -> HealthSummary:
    """Run the read-only health checks and return a summary of their results.

    If the database rejects writes, the summary says that instead of judging delivery.

    Raises ``OutboxMailError`` if a query takes more than 10 seconds.
    """
    with begin_read_only_transaction(
        connection, _TIMEOUT_SECONDS, advice="Run outbox-mail doctor to find out why the database is slow"
    ):
        if cause := read_only.explain_missing_heartbeats(connection, stale_seconds=settings.health_stale_seconds):
            return summarize_checks([cause, *postgres_settings.check_disk(connection)])
        results = read_only.check_replica(connection)
        for run_check in _CHECKS:
            results += _to_list(run_check(connection, settings))
        return summarize_checks([*results, *check_held_accounts(connection, None)])


def summarize_checks(checks: Iterable[CheckResult]) -> HealthSummary:
    """Combine check results into a health summary."""
    relevant = [check for check in checks if check.brief]
    findings = [check for check in relevant if check.topic is not Topic.ACCOUNTS]
    parts = []
    for level in _WORST_FIRST:
        parts += [
            replace(check, found=_join_into_sentence([check.brief])) for check in findings if check.level is level
        ]
    if parts:
        held_accounts = [check.brief for check in relevant if check.topic is Topic.ACCOUNTS]
        sentence = _join_into_sentence(dict.fromkeys([*_iter_summaries(parts), *held_accounts]))
        return HealthSummary(ok=False, sentence=sentence, parts=parts)
    notes = dict.fromkeys(check.brief for check in relevant)
    return HealthSummary(ok=True, sentence=_join_into_sentence(["the outbox is healthy", *notes]), parts=[])


def _to_list(result: CheckResult | list[CheckResult]) -> list[CheckResult]:
    return result if isinstance(result, list) else [result]


def _iter_summaries(parts: Sequence[CheckResult]) -> Iterator[str]:
    """Yield the short description of each check result, without duplicates.

    Results about missing processes are merged into one phrase, such as "no relay or worker is running".
    """
    missing = [check.name for check in parts if check.name in PROCESS_KINDS]
    if len(missing) > 1:
        yield f"no {', '.join(missing[:-1])} or {missing[-1]} is running"
    elif missing:
        yield f"no {missing[0]} is running"
    yield from dict.fromkeys(check.brief for check in parts if check.name not in PROCESS_KINDS)


def _join_into_sentence(briefs: Iterable[str]) -> str:
    text = "; ".join(briefs)
    return f"{text[0].upper()}{text[1:]}."
