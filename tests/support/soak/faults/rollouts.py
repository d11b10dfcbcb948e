"""Configuration changes, rolled out one process at a time while traffic flows."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.support.soak.cluster import Cluster
from tests.support.soak.faults.base import define_fault


@contextmanager
def _add_destination(cluster: Cluster, *, first_kind: str) -> Iterator[None]:
    """Add a destination, which must receive every event committed after the first process starts with it."""
    cluster.wait_until_ready()
    name = f"added{len(cluster.destinations.receivers)}"
    cluster.destinations.add_receiver(name)
    cluster.write_configuration()
    first, *others = sorted(cluster.list_processes(), key=lambda process: process[0] != first_kind)
    cluster.restart(*first)
    cluster.destinations.earlier_events[name] = frozenset(
        id_ for (id_,) in cluster.query("SELECT id FROM outbox_events")
    )
    for process in others:
        cluster.restart(*process)
    yield


@contextmanager
def _change_route(cluster: Cluster) -> Iterator[None]:
    """Move a route to the other provider, which must deliver its email once the rollout is complete."""
    cluster.wait_until_ready()
    provider = "api" if "smtp" in cluster.routes["rerouted"] else "smtp"
    cluster.routes["rerouted"] = [provider]
    cluster.write_configuration()
    for process in cluster.list_processes():
        cluster.restart(*process)
    cluster.emails.enqueue_batch(["rerouted"] * 10, expected_provider=provider)
    yield


ROLLOUT_FAULTS: Final = (
    define_fault("rolling restart adds a destination, workers first", _add_destination, first_kind="worker"),
    define_fault("rolling restart adds a destination, relays first", _add_destination, first_kind="relay"),
    define_fault("rolling restart changes the providers file", _change_route, needs_api=True),
)
