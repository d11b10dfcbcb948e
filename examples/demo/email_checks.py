"""Checks the demo's expected emails against the outbox table and the SMTP server's journal."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from uuid import UUID

from examples.demo.event_checks import DestinationResult
from examples.demo.expectations import Expectation, FinalState


class Row(NamedTuple):
    """The delivery state of a message in the outbox table."""

    status: str
    attempt_count: int
    error_code: str | None
    error_message: str | None

    @property
    def final(self) -> bool:
        """Whether the message has reached a terminal status."""
        return self.status in {"SENT", "FAILED"}


@dataclass
class CaseOutcome:
    """The results for all emails of one case in the scenario."""

    case: str
    expected: str
    enqueued: int = 0
    passed: int = 0
    statuses: Counter[str] = field(default_factory=Counter)
    retried: int = 0
    reasons: set[str] = field(default_factory=set)


@dataclass
class Outcome:
    """The result of a demo run.

    The run passes if nothing was lost, duplicated or sent by mistake, and every failure has the expected error.

    ``copies`` counts duplicates accepted by the SMTP server. They are allowed only if a worker was killed after the
    server accepted an email but before SENT was recorded. ``copies_allowed`` is the maximum number of emails that the
    killed workers had in flight.
    """

    cases: list[CaseOutcome]
    sent: int
    failed: int
    rolled_back: int
    accepted: int
    copies: int
    copies_allowed: int
    problems: list[str]
    destination_results: list[DestinationResult] = field(default_factory=list)
    """The event delivery results for each destination."""

    @property
    def ok(self) -> bool:
        """Whether all checks passed."""
        return not self.problems

    def as_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serialisable dictionary."""
        return {
            "ok": self.ok,
            "messages": self.sent + self.failed,
            "sent": self.sent,
            "failed": self.failed,
            "rolled_back": self.rolled_back,
            "accepted_by_server": self.accepted,
            "copies": self.copies,
            "copies_allowed": self.copies_allowed,
            "scenes": {
                case.case: {"asked": case.enqueued, "as_it_should_be": case.passed, "retried": case.retried}
                for case in self.cases
            },
            "destinations": {
                each.destination: {"emitted": each.emitted, "taken": each.processed, "repeated": each.duplicates}
                for each in self.destination_results
            },
            "problems": self.problems,
        }


def count_unfinished(expectations: Iterable[Expectation], rows: Mapping[UUID, Row]) -> int:
    """Count the expected emails that are still pending or being sent."""
    return sum(
        expectation.end is not FinalState.ROLLED_BACK and not ((row := rows.get(expectation.id)) and row.final)
        for expectation in expectations
    )


def check_emails(
    expectations: Iterable[Expectation], rows: Mapping[UUID, Row], accepted: Counter[UUID], *, copies_allowed: int
) -> Outcome:
    """Compare expected and actual results. ``accepted`` counts how often the SMTP server accepted each message."""
    cases: dict[str, CaseOutcome] = {}
    problems: list[str] = []
    known = set()
    for expectation in expectations:
        known.add(expectation.id)
        case = cases.setdefault(expectation.case, CaseOutcome(expectation.case, _format_expectation(expectation)))
        row = rows.get(expectation.id)
        case.enqueued += 1
        case.statuses[row.status if row else FinalState.ROLLED_BACK] += 1
        if row and row.attempt_count and expectation.end is FinalState.SENT:
            case.retried += 1
        if row and row.error_code and expectation.end is FinalState.FAILED:
            case.reasons.add(f"{row.error_code}: {row.error_message}")
        if problem := _find_problem(expectation, row, accepted[expectation.id]):
            problems.append(f"{expectation.case}, {expectation.id}: {problem}")
        else:
            case.passed += 1
    problems += [f"{id_}: was sent unexpectedly" for id_ in accepted if id_ not in known]
    copies = sum(count - 1 for count in accepted.values() if count > 1)
    if copies > copies_allowed:
        problems.append(f"duplicate emails: {copies}, allowed: {copies_allowed}")
    statuses = Counter(rows[id_].status for id_ in known if id_ in rows)
    return Outcome(
        cases=list(cases.values()),
        sent=statuses["SENT"],
        failed=statuses["FAILED"],
        rolled_back=sum(case.enqueued for case in cases.values() if case.expected == FinalState.ROLLED_BACK),
        accepted=accepted.total(),
        copies=copies,
        copies_allowed=copies_allowed,
        problems=problems,
    )


def _format_expectation(expectation: Expectation) -> str:
    if expectation.error_code:
        return f"{expectation.end} {expectation.error_code}"
    return f"{expectation.end} after a retry" if expectation.after_retry else str(expectation.end)


def _find_problem(expectation: Expectation, row: Row | None, accepted: int) -> str | None:
    """Describe the first mismatch for one email, or return None. The caller checks for duplicates."""
    if expectation.end is FinalState.ROLLED_BACK:
        return "was stored or sent although its transaction was rolled back" if row or accepted else None
    if row is None:
        return "the committed row is missing"
    reason = f"{row.error_code}: {row.error_message}"
    mismatches = {
        f"is {row.status} ({reason}) instead of {expectation.end}": row.status != expectation.end,
        "is SENT, but the SMTP server never accepted it": expectation.end is FinalState.SENT and not accepted,
        "was not retried": expectation.after_retry and not row.attempt_count,
        "is FAILED, but the SMTP server accepted it": expectation.end is FinalState.FAILED and accepted > 0,
        f"failed with {reason} instead of {expectation.error_code}": expectation.error_code is not None
        and (row.error_code != expectation.error_code or not row.error_message),
    }
    return next((problem for problem, found in mismatches.items() if found), None)
