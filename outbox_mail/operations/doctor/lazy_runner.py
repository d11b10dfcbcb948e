"""The entry point for diagnostics, which imports the checks on first use."""

from collections.abc import Iterator

from outbox_mail.operations.doctor.finding import CheckResult
from outbox_mail.settings import Settings
lazy from outbox_mail.operations.doctor.runner import run_checks


def examine(settings: Settings, *, account: str | None = None) -> Iterator[CheckResult]:
    """Run all diagnostic checks and yield their results.

    The checks send no messages and store nothing but OAuth tokens. A failed check yields a result instead of raising.
    With ``account``, they also log in to that account's SMTP server and report its holds.
    """
    yield from run_checks(settings, account)
