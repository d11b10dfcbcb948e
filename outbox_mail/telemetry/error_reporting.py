"""Keeps the outbox's log records from triggering an application's error reports.

A report about a failed email is itself an email. If that fails too, the reports never end.
"""

import logging
from logging.handlers import SMTPHandler
from typing import Final

_PACKAGE: Final = "outbox_mail"
_ENQUEUE_PACKAGE: Final = "outbox_mail.django"
"""Logs the application's own failures to enqueue, which the application does want reported."""


class _ReportGuard(logging.Handler):
    """A handler that writes nothing. It runs before the application's handlers, and so can change what they do."""

    max_level = logging.CRITICAL

    def handle(self, record: logging.LogRecord) -> bool:
        if not _is_delivery_record(record):
            return False
        if record.levelno > self.max_level:
            record.levelno, record.levelname = self.max_level, logging.getLevelName(self.max_level)
        # The application may add a handler at any time, for example when a consumer sets up Django.
        for handler in _list_email_handlers():
            handler.addFilter(_is_application_record)
        return True


_guard: Final = _ReportGuard(logging.WARNING)


def prevent_error_reports(*, max_level: int = logging.CRITICAL) -> None:
    """Hide the outbox's records from log handlers that send email, and lower their level to ``max_level``.

    The lower level keeps them from handlers that cannot be recognised, such as Sentry's.
    """
    _guard.max_level = max_level
    handlers = logging.getLogger(_PACKAGE).handlers
    if _guard not in handlers:
        handlers.insert(0, _guard)


def _list_email_handlers() -> list[logging.Handler]:
    handlers = []
    # Only this private list includes the handlers behind a QueueListener, which belong to no logger.
    for reference in list(vars(logging)["_handlerList"]):
        handler = reference()
        # Django may not be installed, so its class is recognised by name.
        class_names = [each.__name__ for each in type(handler).__mro__]
        if isinstance(handler, SMTPHandler) or "AdminEmailHandler" in class_names:
            handlers.append(handler)
    return handlers


def _is_delivery_record(record: logging.LogRecord) -> bool:
    return record.name.partition(".")[0] == _PACKAGE and not record.name.startswith(_ENQUEUE_PACKAGE)


def _is_application_record(record: logging.LogRecord) -> bool:
    return not _is_delivery_record(record)
