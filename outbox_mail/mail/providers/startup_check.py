"""Checks at startup that an email provider has been configured."""

import logging
import os

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.console import PROVIDER_NOT_SET_MESSAGE
from outbox_mail.settings import Settings

_log = logging.getLogger(__name__)

_CONSOLE_PROMPT = (
    "\nOUTBOX_MAIL_PROVIDER_URL is not set. Emails will be printed here and marked SENT, but not delivered.\n"
    "Is that what you want? [y/N]: "
)


def require_configured_provider(settings: Settings, *, detached: bool = False) -> None:
    """Raise ``ConfigurationError`` if no email provider is configured.

    In a terminal, the user is first offered the console provider. Pass ``detached=True`` to skip that prompt for a
    process that will run in the background. A process that sends only events needs no provider.
    """
    if settings.provider_is_missing and not settings.only_events:
        if detached or not _ask_to_use_console_provider():
            raise ConfigurationError(PROVIDER_NOT_SET_MESSAGE)
        # Store the choice in the environment, so that restarted child processes inherit it.
        os.environ["OUTBOX_MAIL_PROVIDER_URL"] = "console:"


def warn_if_email_disabled(settings: Settings) -> None:
    """Log a warning if this process does not send email. Call once at startup."""
    if settings.only_events:
        _log.warning("email_delivery_disabled", extra={"reason": "OUTBOX_MAIL_PROVIDER_URL is not set"})


def _ask_to_use_console_provider() -> bool:
    """Ask the user whether to print emails instead of sending them, and return the answer.

    Return False without asking if there is no terminal.
    """
    try:
        return os.isatty(0) and os.isatty(1) and input(_CONSOLE_PROMPT).strip().lower() in {"y", "yes"}
    except EOFError, KeyboardInterrupt:
        return False
