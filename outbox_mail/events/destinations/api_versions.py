"""Keeps an API function from writing data of a schema version that it does not know.

A function may handle versions that are newer than its upcasters produce, but only if it reads ``event.version``. One
that reads the data alone takes it for the upcasters' version, so the event waits for newer code.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

import httpx

from outbox_mail.errors import ErrorClass, EventRefusedError, FailureScope, ProviderError
from outbox_mail.events.destinations.api_event import ApiEvent
from outbox_mail.events.destinations.api_functions import UserFunction, call_function
from outbox_mail.events.destinations.api_transport import is_write_request
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.events.upcast import VERSION_ERROR_CODE, get_latest_version
from outbox_mail.outbox.deliver.provider import Deadline

_RETRY_SECONDS: Final = 30.0
_DATA_ERRORS: Final = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, EventRefusedError)
"""The exceptions that data of an unexpected shape causes."""


class _WatchedEvent(ApiEvent):
    """An event that records whether its data and version have been read."""

    @cached_property
    def fields_read(self) -> set[str]:
        return set()

    @property
    def is_version_ignored(self) -> bool:
        return self.fields_read == {"data"}

    def __getattribute__(self, name: str) -> Any:
        if name in {"data", "version"}:
            self.fields_read.add(name)
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        # A function that logs the event has not checked its version.
        read_before = set(self.fields_read)
        text = super().__repr__()
        self.fields_read.intersection_update(read_before)
        return text


def call_with_newer_event(
    function: UserFunction, event: OutgoingEvent, client: httpx.Client, deadline: Deadline
) -> object:
    """Call the function. Raise ``ProviderError`` in place of a write or a data error if it ignores the version."""
    watched = _WatchedEvent.from_outgoing_event(event, deadline.at)
    was_stopped = False

    def check_request(request: httpx.Request) -> None:
        nonlocal was_stopped
        if was_stopped or (is_write_request(request) and watched.is_version_ignored):
            was_stopped = True
            raise _build_wait_error(event)

    client.event_hooks["request"].append(check_request)
    try:
        returned = call_function(function, watched, client)
    except Exception as error:
        if was_stopped or (isinstance(error, _DATA_ERRORS) and watched.is_version_ignored):
            raise _build_wait_error(event) from error
        raise
    # The function may have caught the error.
    if was_stopped:
        raise _build_wait_error(event)
    return returned


def _build_wait_error(event: OutgoingEvent) -> ProviderError:
    latest = get_latest_version(event.type)
    return ProviderError(
        VERSION_ERROR_CODE,
        f"{event.type} has version {event.version}, but the upcasters of {event.destination} end at version {latest}. "
        f'Deploy workers that support the new version and define @upcast("{event.type}", {latest}), '
        "or check event.version in the function before its first write",
        error_class=ErrorClass.UNAVAILABLE,
        retry_after_seconds=_RETRY_SECONDS,
        reach=FailureScope.ONE,
    )
