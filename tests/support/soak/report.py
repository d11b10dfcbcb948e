"""The results of a soak test, as JSON and as a Markdown table."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from tests.support.soak.account_checks import AccountSummary
from tests.support.soak.configuration import RECOVERY_LIMIT_SECONDS
from tests.support.soak.email_checks import EmailSummary
from tests.support.soak.event_checks import EventSummary
from tests.support.soak.urgent_checks import UrgentDelays, summarize_delays


@dataclass(frozen=True, slots=True)
class Injection:
    """The measured effects of one fault, or of several concurrent ones."""

    name: str
    duration_seconds: float
    recovery_seconds: float
    """Time from the end of the fault until the messages waiting at that point were finished."""
    duplicates: int
    max_duplicates: int
    attempts: int
    """Failed attempts counted against healthy messages."""
    attempts_allowed: bool


@dataclass(slots=True)
class Report:
    """The results of a whole run."""

    seed: int
    seconds: float
    injections: list[Injection]
    emails: EmailSummary
    violations: list[str] = field(default_factory=list)
    events: EventSummary = field(default_factory=EventSummary)
    urgent: dict[str, list[UrgentDelays]] = field(default_factory=dict)
    """The delays of urgent email in each run of a fault or pair, by its name."""
    accounts: AccountSummary = field(default_factory=AccountSummary)

    @property
    def ok(self) -> bool:
        """Whether every check passed."""
        return not self.violations

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON object."""
        return {
            "ok": self.ok,
            "seed": self.seed,
            "seconds": round(self.seconds, 1),
            "faults": len(self.injections),
            **self.emails.as_json(),
            "copies_allowed": sum(item.max_duplicates for item in self.injections),
            "faults_that_allow_copies": sum(item.max_duplicates > 0 for item in self.injections),
            "recovery_bound_seconds": RECOVERY_LIMIT_SECONDS,
            "recovery_seconds_max": round(max((item.recovery_seconds for item in self.injections), default=0.0), 2),
            "breaches": self.violations,
            "events": self.events.as_json(),
            "accounts": self.accounts.as_json(),
            "urgent": {name: summarize_delays(runs) for name, runs in sorted(self.urgent.items())},
        }

    def format_text(self) -> str:
        """Return one line per field of the JSON report, and a table for the urgent email."""
        lines = [f"{name}: {value}" for name, value in self.as_json().items() if name != "urgent"]
        return "\n".join(lines) + "\n\n" + self.format_urgent_table()

    def format_urgent_table(self) -> str:
        """Return a Markdown table with the worst delays of urgent email under each fault or pair."""
        lines = [
            "| Fault | Urgent emails | Limit | Worst delay | Waiting at a kill | After a lease |",
            "|---|---:|---:|---:|---:|---:|",
        ]
        columns = ("limit_seconds", "worst_seconds", "worst_at_kill_seconds", "worst_after_lease_seconds")
        for name, runs in sorted(self.urgent.items()):
            summary = summarize_delays(runs)
            cells = " | ".join(_format_seconds(summary[column]) for column in columns)
            lines.append(f"| {name} | {summary['emails']} | {cells} |")
        return "\n".join(lines) + "\n"

    def format_table(self) -> str:
        """Return a Markdown table with one row per fault and one row for all pairs."""
        groups: dict[str, list[Injection]] = defaultdict(list)
        for item in self.injections:
            groups["two concurrent faults" if " + " in item.name else item.name].append(item)
        lines = [
            "| Fault | Runs | Longest duration | Slowest recovery | Duplicates | Allowed |",
            "|---|---:|---:|---:|---:|---:|",
        ]
        lines += [
            f"| {name} | {len(group)} | {max(item.duration_seconds for item in group):.1f} s"
            f" | {max(item.recovery_seconds for item in group):.1f} s"
            f" | {sum(item.duplicates for item in group)} | {sum(item.max_duplicates for item in group)} |"
            for name, group in sorted(groups.items())
        ]
        return "\n".join(lines) + "\n"


def _format_seconds(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds:.2f} s"
