"""No mail is sent by a provider that nobody chose."""

from __future__ import annotations

import logging
import os

import click

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.console import NOT_CHOSEN
from outbox_mail.settings import Settings

_log = logging.getLogger(__name__)

_PRINT_HERE = (
    "\nOUTBOX_MAIL_PROVIDER_URL is not set. Mails would be printed here and marked SENT, and nobody would get them.\n"
    "Is that what you want?"
)


def require_choice(settings: Settings, *, detached: bool = False) -> None:
    """Raise ``ConfigurationError`` where no provider is set, unless somebody at a terminal wants mails printed there.

    Who sends events alone needs none.

    ``detached``: the process will leave its terminal.
    """
    if settings.provider_is_missing and not settings.only_events:
        if detached or not _console_is_wanted():
            raise ConfigurationError(NOT_CHOSEN)
        # For those who take the place of a process that was killed.
        os.environ["OUTBOX_MAIL_PROVIDER_URL"] = "console:"


def say_what_is_left(settings: Settings) -> None:
    """Log that this process leaves mail alone, if it does. Call it once, at the start."""
    if settings.only_events:
        _log.warning("mail_is_left_alone", extra={"reason": "OUTBOX_MAIL_PROVIDER_URL is not set"})


def _console_is_wanted() -> bool:
    """Whether somebody sits at a terminal and says so."""
    try:
        return os.isatty(0) and os.isatty(1) and click.confirm(_PRINT_HERE)
    except click.Abort:
        return False
