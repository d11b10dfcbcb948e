"""Report the emails that the backend drops under ``fail_silently``."""

import logging
import sys
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final

from django.core.mail import EmailMessage

from outbox_mail.errors import DeliveryError, InvalidRequestError, is_missing_migration_error

logger = logging.getLogger(__name__)

_EVENT: Final = "email_not_enqueued"
_is_logging: ContextVar[bool] = ContextVar("is_logging", default=False)


def log_enqueue_failure(messages: Sequence[EmailMessage], error: Exception) -> None:
    """Log a failure to enqueue emails, without personal data.

    If the failed email is itself a log handler's report of such a failure, write to stderr instead to avoid a loop.
    """
    # The details are part of the text, because Django's default logging configuration does not show extra fields.
    details = f"emails={len(messages)} error={type(error).__name__}"
    if isinstance(error, InvalidRequestError):
        details += f" field={error.field}"
    elif isinstance(error, DeliveryError):
        details += f" code={error.code}"
    elif is_missing_migration_error(error):
        details += " code=missing_migration"
    # Behind a QueueHandler, AdminEmailHandler runs in another thread, where only the subject identifies its report.
    if _is_logging.get() or all(_EVENT in str(message.subject) for message in messages):
        sys.stderr.write(f"{_EVENT} {details}\n")
        return
    token = _is_logging.set(True)
    try:
        logger.error("%s %s", _EVENT, details)
    except Exception:  # noqa: BLE001 - with MAILERS, AdminEmailHandler raises the error of any backend
        sys.stderr.write(f"{_EVENT} {details}\n")
    finally:
        _is_logging.reset(token)
