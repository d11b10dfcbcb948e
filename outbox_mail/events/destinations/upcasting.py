"""Converts events to their latest schema version before sending, for receivers that cannot do so themselves."""

import logging
from copy import copy
from dataclasses import replace
from threading import Lock
from typing import TYPE_CHECKING, Final, Self

from outbox_mail.errors import ErrorClass, EventVersionError, FailureScope, ProviderError
from outbox_mail.events.destinations.accounts import copy_for_account
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.events.upcast import (
    VERSION_ERROR_CODE,
    get_latest_version,
    is_waiting_for_unknown_versions,
    upcast_event,
)
from outbox_mail.net.oauth_store import find_oauth_client
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.outbox.write.text_encoding import encode_json

if TYPE_CHECKING:
    from outbox_mail.events.destinations.account_http import AccountHttp

_log: Final = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 30.0


class UpcastingDestination:
    """Wraps a destination and converts each event to its latest version with the registered ``@upcast`` functions."""

    def __init__(self, destination: Destination, module_name: str = "") -> None:
        self.destination = destination
        self.module_name = module_name
        self.capabilities = destination.capabilities
        self.oauth_client = find_oauth_client(destination)
        self._logged_versions: set[tuple[str, int]] = set()
        self._lock = Lock()

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Convert the event to its latest schema version and send it.

        A newer event is sent unchanged, unless the module has called ``wait_for_unknown_versions()``.
        """
        latest = get_latest_version(event.type)
        if event.version < latest:
            event = _upcast_to_latest_version(event)
        elif event.version > latest:
            if is_waiting_for_unknown_versions(self.module_name):
                raise _build_wait_error(event, latest)
            self._log_unknown_version(event)
        return self.destination.send(event, deadline)

    def copy_for_account(self, account: str | None, settings: AccountHttp | None = None) -> Self:
        """Return the destination with a login session of the account's own."""
        own = copy(self)
        own.destination = copy_for_account(self.destination, account, settings)
        return own

    def close(self) -> None:
        """Close the wrapped destination."""
        self.destination.close()

    def _log_unknown_version(self, event: OutgoingEvent) -> None:
        with self._lock:
            if (event.type, event.version) in self._logged_versions:
                return
            self._logged_versions.add((event.type, event.version))
        _log.warning(
            "unknown_event_version_sent",
            extra={
                "destination": event.destination,
                "type": event.type,
                "version": event.version,
                "reason": f"to make such events wait, call wait_for_unknown_versions(__name__) in {self.module_name}",
            },
        )


def _build_wait_error(event: OutgoingEvent, latest: int) -> ProviderError:
    return ProviderError(
        VERSION_ERROR_CODE,
        f"{event.type} has version {event.version}, but {event.destination} expects version {latest}. "
        f'Deploy workers that support the new version and define @upcast("{event.type}", {latest})',
        error_class=ErrorClass.UNAVAILABLE,
        retry_after_seconds=_RETRY_SECONDS,
        reach=FailureScope.ONE,
    )


def _upcast_to_latest_version(event: OutgoingEvent) -> OutgoingEvent:
    try:
        newest = upcast_event(event.to_received_event())
        return replace(event, data=encode_json(newest.data), version=newest.version)
    except EventVersionError as error:
        raise ProviderError(VERSION_ERROR_CODE, str(error), error_class=ErrorClass.OPERATOR) from None
    except Exception as error:
        # Omit the exception message, which may contain event data.
        raise ProviderError(
            "upcast_error",
            f"an @upcast function raised {type(error).__name__} while converting version {event.version} of "
            f"{event.type}. Update the function to handle this event's data",
            error_class=ErrorClass.TRANSIENT,
        ) from error
