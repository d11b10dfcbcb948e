"""Link each health check result to the console page about its topic. The checks define the advice."""

from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import quote

from outbox_mail.operations.doctor.finding import CheckResult, Severity, Topic


class _Link(NamedTuple):
    path: str
    title: str
    shows_messages: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem or warning on a console page."""

    name: str
    """The name of the check, which may report several problems."""
    level: Severity
    summary: str
    advice: str
    path: str
    """The page that helps to fix the problem, relative to the console root. It is empty if there is no such page."""
    link_title: str


_PROVIDERS: Final = _Link("providers", "View providers")
_LINKS: Final = {
    None: _Link("", ""),
    Topic.DATABASE: _Link("", ""),
    Topic.PROCESSES: _Link("#processes", "View processes"),
    Topic.HOLDS: _Link("holds", "Manage pauses"),
    Topic.ACCOUNTS: _Link("accounts", "View held accounts"),
    Topic.FAILURES: _Link("failures", "Review failures"),
    Topic.LATENCY: _Link("charts", "View send times"),
    Topic.WAITING_EMAIL: _Link("messages?status=PENDING", "View waiting email", shows_messages=True),
    Topic.EMAIL: _Link("messages/{}", "View email", shows_messages=True),
    Topic.DESTINATION: _Link("destinations/{}", "View destination", shows_messages=True),
}


def describe_problem(check: CheckResult, *, may_read_messages: bool) -> Problem:
    """Describe a check result for the console, where a link replaces the commands that the linked page offers."""
    link = _LINKS[check.topic]
    if link.shows_messages and not may_read_messages:
        link = _PROVIDERS
    path = link.path.format(quote(check.subject, safe=""))
    return Problem(check.name, check.level, check.found, check.advice_without_commands, path, link.title)
