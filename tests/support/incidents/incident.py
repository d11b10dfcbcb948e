"""The description of an incident, and of a step of its remedy."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tests.support.incidents.causes import Cause

WITHOUT_ACCOUNTS, WITH_ACCOUNTS = "without accounts", "with accounts"
BOTH: Final = (WITHOUT_ACCOUNTS, WITH_ACCOUNTS)
ACCOUNTS: Final = (WITH_ACCOUNTS,)


@dataclass(frozen=True)
class Run:
    """A step that runs one of the runbook's commands, as it is written there."""

    start: str
    """The first words after ``outbox-mail``, which select the command."""
    prints: str = ""
    """Text that the output must contain. It may have placeholders in braces, such as ``{ID}``."""
    exit_code: int = 0
    section: str = ""
    """The section that has the command, if the incident's own section links to another."""
    examples: Mapping[str, str] = field(default_factory=dict)
    """Replacements for the example values in the command."""


@dataclass(frozen=True)
class Incident:
    """A row of the table: what happens, what each report says about it, and how it ends."""

    name: str
    section: str
    """The title of the runbook's section."""
    cause: Cause
    alerts: Sequence[str]
    """Every alert that fires, without the prefix OutboxMail, and optionally with labels that it must have."""
    level: str
    """The level of the summary in ``status``, ``doctor`` and the console."""
    says: Sequence[str]
    """Phrases of that summary."""
    remedy: Sequence[Run | Cause]
    values: Mapping[str, str] = field(default_factory=dict)
    """The values of the runbook's placeholders."""
    setups: Sequence[str] = BOTH
    never_says: Sequence[str] = ()
    """Phrases that would be wrong conclusions in that summary."""
    doctor_adds: tuple[str, str] | None = None
    """The level and text of a finding that ``doctor`` has beyond the summary."""
    invisible: str = ""
    """Why ``status``, ``doctor`` and the console cannot report what an alert is about."""
    has_database: bool = True
    minutes: int = 16
    """The time for which Prometheus sees the incident's last scrape."""
    window_minutes: int = 0
    """The time for which a warning about a counter's increase may continue after the remedy."""
    stays_failed: int = 0
    """The number of messages that are still FAILED at the end."""
    release: Sequence[str] = ()
    """The setups that run only before a release."""
