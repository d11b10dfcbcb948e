"""The result of a diagnostic check."""

from dataclasses import dataclass, field, replace
from enum import StrEnum

from outbox_mail.operations.formatting import format_capped_count


class Severity(StrEnum):
    """The severity of a check result."""

    OK = "ok"
    WARNING = "warning"
    """Delivery works, but an operator should investigate."""
    PROBLEM = "problem"
    """Delivery is delayed or at risk until an operator acts."""


class Topic(StrEnum):
    """The part of the system that an operator should look at to fix a problem."""

    DATABASE = "database"
    """The database rejects writes, or has just recovered. Nothing can be concluded from heartbeats meanwhile."""
    PROCESSES = "processes"
    HOLDS = "holds"
    FAILURES = "failures"
    LATENCY = "latency"
    WAITING_EMAIL = "waiting_email"
    EMAIL = "email"
    DESTINATION = "destination"
    ACCOUNTS = "accounts"
    """Tenants' own trouble, which the health summary mentions without calling the outbox unhealthy."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one diagnostic check.

    ``found`` describes what the check observed. ``advice`` is the suggested fix, and is empty if the check passed.
    ``doctor``, ``status`` and the console all show this advice, and have none of their own.
    """

    name: str
    level: Severity
    found: str
    advice: str = ""
    brief: str = field(default="", compare=False)
    """A short phrase for the overall health summary, or an empty string to leave this result out of the summary."""
    topic: Topic | None = field(default=None, compare=False)
    subject: str = field(default="", compare=False)
    """The id of the email or the name of the destination, if the topic is one of these."""
    commands: str = field(default="", compare=False)
    """The end of ``advice``, with CLI commands for the steps that the console also offers."""

    def about(self, topic: Topic, subject: str = "", *, commands: str = "") -> CheckResult:
        """Return a copy that has a topic, and whose advice ends with ``commands``."""
        advice = f"{self.advice}. {commands}" if commands else self.advice
        return replace(self, advice=advice, topic=topic, subject=subject, commands=commands)

    @property
    def advice_without_commands(self) -> str:
        """The advice for a reader who can follow a link to the topic instead."""
        return self.advice.removesuffix(f". {self.commands}")


def report_ok(name: str, found: str, brief: str = "") -> CheckResult:
    """Return a ``CheckResult`` with the severity OK."""
    return CheckResult(name, Severity.OK, found, brief=brief)


def report_warning(name: str, found: str, advice: str, brief: str = "") -> CheckResult:
    """Return a ``CheckResult`` with the severity WARNING, for something that an operator should investigate."""
    return CheckResult(name, Severity.WARNING, found, advice, brief)


def report_problem(name: str, found: str, advice: str, brief: str = "") -> CheckResult:
    """Return a ``CheckResult`` with the severity PROBLEM, for something that an operator must fix."""
    return CheckResult(name, Severity.PROBLEM, found, advice, brief)


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, minutes, hours or days."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds >= 172_800:
        return f"{seconds / 86_400:.1f} days"
    if seconds >= 7_200:
        return f"{seconds / 3_600:.1f} h"
    return f"{seconds / 60:.0f} min"


def format_email_count(number: int, singular: str = "", plural: str = "") -> str:
    """Format a count such as "3 emails", optionally followed by a verb: "1 email is" or "3 emails are"."""
    phrase = f"email {singular}" if number == 1 else f"emails {plural}"
    return f"{format_capped_count(number)} {phrase}".strip()


def pluralize(count: int, singular: str, plural: str) -> str:
    """Return the form of a word or phrase that agrees with ``count``."""
    return singular if count == 1 else plural
