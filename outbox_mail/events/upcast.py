"""Converts (upcasts) event data from older schema versions to the version that the receiver expects."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from outbox_mail.errors import ConfigurationError, EventVersionError
from outbox_mail.events.event import Event

Step = Callable[[Any], Any]

INFER_VERSIONS: Final[Mapping[str, int]] = frozendict()
"""The default for the ``versions`` argument.

It means that the receiver expects the latest version that the registered ``@upcast`` functions produce.
"""

VERSION_ERROR_CODE: Final = "event_version"

_steps: Final[dict[str, dict[int, Step]]] = defaultdict(dict)
_waiting_modules: Final[set[str]] = set()


def upcast[StepT: Step](type_: str, version: int) -> Callable[[StepT], StepT]:
    """Register a function that converts event data from ``version`` to the next version.

    ::

        @upcast("order.cancelled", 1)
        def reason_has_a_code(data):
            return data | {"reason": {"code": "other", "text": data["reason"]}}

    Every consumer and inbox in this process then receives version 1 events as version 2. Functions for consecutive
    versions are applied in order.
    """

    def register(step: StepT) -> StepT:
        steps = _steps[type_]
        if version in steps and get_function_path(steps[version]) != get_function_path(step):
            raise ConfigurationError(
                f"upcast: two functions are registered for {type_} version {version},"
                f" {get_function_path(steps[version])} and {get_function_path(step)}."
                " Remove one of them"
            )
        steps[version] = step
        return step

    return register


def wait_for_unknown_versions(module_name: str) -> None:
    """Keep events of an unknown version from the webhooks and brokers whose ``upcasts`` key names this module.

    An API function never receives such events. For other destinations, call this at the top of the module::

        wait_for_unknown_versions(__name__)

    A version is unknown if it is newer than the ``@upcast`` functions produce, or newer than 1 if the type has none.
    Such an event waits for a worker that knows its version, and uses no attempt. Without this call, it is sent
    unchanged.
    """
    _waiting_modules.add(module_name)


def is_waiting_for_unknown_versions(module_name: str) -> bool:
    """Return whether ``wait_for_unknown_versions()`` was called for the module."""
    return module_name in _waiting_modules


def get_function_path(function: Callable[..., Any]) -> str:
    """Return ``module:qualname`` for a function. The result is stable across module reloads."""
    return f"{function.__module__}:{getattr(function, '__qualname__', type(function).__name__)}"


def get_latest_version(type_: str) -> int:
    """Return the highest version that the ``@upcast`` functions for an event type produce, or 1 if there are none."""
    return max(_steps.get(type_, {}), default=0) + 1


def upcast_event(event: Event, versions: Mapping[str, int] | None = INFER_VERSIONS) -> Event:
    """Return the event with its data converted to the schema version that the receiver expects.

    The expected version is ``versions[event.type]`` if present, and otherwise the result of
    ``get_latest_version()``. If ``versions`` is None, the event is returned unchanged. Raises ``EventVersionError``
    if the registered ``@upcast`` functions cannot convert the data to the expected version.
    """
    if versions is None:
        return event
    steps = _steps.get(event.type, {})
    newest = versions.get(event.type) or get_latest_version(event.type)
    if event.version > newest:
        raise EventVersionError(
            f"{event.type} has version {event.version}, but this receiver expects version {newest}. Deploy code that"
            f' supports the new version and defines @upcast("{event.type}", {newest})'
        )
    data = event.data
    for version in range(event.version, newest):
        if version not in steps:
            raise EventVersionError(
                f"{event.type} has version {event.version}, but this receiver expects version {newest}. Add the"
                f' step @upcast("{event.type}", {version})'
            )
        data = steps[version](data)
    return event if event.version == newest else replace(event, data=data, version=newest)
