"""The definition of a fault: how to inject it, and which side effects it may have."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

from tests.support.soak.cluster import Cluster
from tests.support.soak.urgent_checks import NORMAL_LIMIT_SECONDS

IsFinished = Callable[[], bool]
"""Returns True once the fault can have no further effect."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that is active inside the context ``activate(cluster, victim)``.

    The context may yield an ``IsFinished`` callback to end the fault early.
    """

    name: str
    activate: Callable[[Cluster, Any], AbstractContextManager[IsFinished | None]]
    max_duplicates: int = 0
    """Maximum number of emails that it can interrupt between acceptance and SENT."""
    min_seconds: float = 0.0
    needs_traffic: bool = False
    """The fault needs flowing email to start, so it is activated before any fault that may block email."""
    costs_attempts: bool = False
    """The fault is indistinguishable from a bad message, so healthy messages may lose attempts."""
    needs_api: bool = False
    """The fault requires the second provider."""
    victim: tuple[str, ...] = ()
    """Arguments for ``Cluster.launch``, to start a self-killing process before any fault is activated."""
    urgent_limit_seconds: float | None = NORMAL_LIMIT_SECONDS
    """The promised delay of urgent email, or None if the fault breaks something that the promise depends on."""
    other_components: tuple[str, ...] = ()
    """The components that the fault disturbs, apart from the one with which its name starts."""


def define_fault(
    name: str,
    activate: Callable[..., AbstractContextManager[IsFinished | None]],
    max_duplicates: int = 0,
    min_seconds: float = 0.0,
    *,
    needs_traffic: bool = False,
    costs_attempts: bool = False,
    needs_api: bool = False,
    urgent_limit_seconds: float | None = NORMAL_LIMIT_SECONDS,
    other_components: tuple[str, ...] = (),
    **options: Any,
) -> Fault:
    """Define a fault whose context is ``activate(cluster, **options)``."""
    return Fault(
        name,
        lambda cluster, _: activate(cluster, **options),
        max_duplicates,
        min_seconds,
        needs_traffic,
        costs_attempts,
        needs_api,
        urgent_limit_seconds=urgent_limit_seconds,
        other_components=other_components,
    )


def without_urgent_limit(*faults: Fault) -> tuple[Fault, ...]:
    """Declare that the conditions of the promise for urgent email do not hold under these faults."""
    return tuple(replace(fault, urgent_limit_seconds=None) for fault in faults)
