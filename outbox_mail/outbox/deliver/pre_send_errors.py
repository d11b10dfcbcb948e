"""Classifies unexpected exceptions that are raised before a message is transmitted to the provider.

These failures are safe to retry. After any other unexpected exception the message may have been sent, so an
at-most-once message would be marked FAILED.
"""

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from outbox_mail.errors import DeliveryError, ErrorClass, FailureScope, ProviderError, find_migration_advice

_log: Final = logging.getLogger(__name__)


def describe_exception(error: Exception) -> dict[str, str]:
    """Return the log fields of an exception. Its text may contain secrets; the traceback's source lines do not."""
    fields = {"exception": type(error).__name__, "traceback": "".join(traceback.format_tb(error.__traceback__))}
    if advice := find_migration_advice(error):
        fields["advice"] = advice
    return fields


def report_pre_send_error(error: Exception, *, connecting: bool = False) -> ProviderError:
    """Log an exception that occurred before sending, and return the ``ProviderError`` to raise in its place.

    Set ``connecting`` to True if the failed step, such as connecting, does not depend on the message. The failure
    then does not count towards the message's attempt limit.
    """
    _log.error("delivery_internal_error", extra=describe_exception(error))
    if isinstance(error, OSError):
        error_class, reach = ErrorClass.UNAVAILABLE, FailureScope.ALL
    elif connecting:
        error_class, reach = ErrorClass.OPERATOR, FailureScope.ALL
    else:
        error_class, reach = ErrorClass.TRANSIENT, FailureScope.PERHAPS_ALL
    text = f"{type(error).__name__} was raised before the message was sent. See the worker's log for the traceback"
    failure = ProviderError("internal_error", text, error_class=error_class, reach=reach)
    failure.is_connection_failure = connecting
    failure.may_quote_message = False
    return failure


@contextmanager
def translate_pre_send_errors(*, connecting: bool = False) -> Iterator[None]:
    """Convert unexpected exceptions to ``ProviderError`` in a block that runs before the message is transmitted."""
    try:
        yield
    except DeliveryError as error:
        error.is_connection_failure |= connecting
        raise
    except Exception as error:  # noqa: BLE001 - third-party code may raise anything
        raise report_pre_send_error(error, connecting=connecting) from None
