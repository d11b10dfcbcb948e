"""Real relays and workers with different destinations files skip no event."""

from __future__ import annotations

import pytest

from tests.integration.events.conftest import Flow


def wait_for_processes(flow: Flow, count: int) -> None:
    flow.deployment.until(lambda: len(flow.deployment.query("SELECT FROM outbox_processes")) == count)


def test_old_and_new_processes_deliver_everything_to_a_new_destination(flow: Flow) -> None:
    deployment = flow.deployment
    flow.destinations(erp={})
    deployment.relay()
    deployment.worker()
    wait_for_processes(flow, 2)
    flow.destinations(erp={}, crm={})
    deployment.worker()
    wait_for_processes(flow, 3)
    deployment.relay()

    flow.emit(entities=5, each=2)

    deployment.until(lambda: flow.all_accepted("erp", "crm"))
    assert flow.receiver.orders("crm") == {f"order/{n}": [1, 2] for n in range(1, 6)}
    assert deployment.query("SELECT max(attempt_count) FROM outbox_event_deliveries") == [(0,)]
    assert deployment.query("SELECT value FROM outbox_event_holds WHERE kind = 'breaker'") == []


def test_a_worker_without_the_destination_only_releases_its_events(flow: Flow) -> None:
    deployment = flow.deployment
    flow.destinations(erp={})
    deployment.worker()
    wait_for_processes(flow, 1)
    flow.destinations(erp={}, crm={})
    # This worker has the destination but takes no events, so the first one receives them all.
    deployment.worker("--queues", "outbox.upkeep")
    wait_for_processes(flow, 2)
    deployment.relay()

    flow.emit(entities=10)

    released = """SELECT FROM outbox_event_deliveries WHERE destination = 'crm' AND status = 'PENDING' AND claims > 1
        AND attempt_count = 0 AND error_code = 'destination_missing'"""
    deployment.until(lambda: flow.all_accepted("erp") and len(deployment.query(released)) == 10)
    assert deployment.query("SELECT value FROM outbox_event_holds WHERE kind = 'breaker'") == []


@pytest.mark.parametrize("relay_has_file", [True, False])
def test_a_destination_that_only_workers_know_receives_its_events(flow: Flow, relay_has_file: bool) -> None:
    if relay_has_file:
        flow.destinations(erp={})
    flow.deployment.relay()
    wait_for_processes(flow, 1)
    flow.destinations(erp={}, crm={})
    flow.deployment.worker()
    wait_for_processes(flow, 2)

    flow.emit(entities=5)

    flow.deployment.until(lambda: flow.all_accepted("erp", "crm"))


def test_a_backfill_precedes_the_live_events_of_each_entity(flow: Flow) -> None:
    flow.destinations(erp={})
    process = flow.deployment.start("relay.standalone")
    flow.emit("order.placed", entities=10)
    flow.deployment.until(lambda: flow.all_accepted("erp"))
    process.terminate()
    process.wait()
    flow.emit("order.cancelled", entities=10)

    flow.destinations(erp={}, crm={})
    with (flow.folder / "destinations.toml").open("a") as file:
        file.write("\nbackfill = true\n")
    flow.deployment.start("relay.standalone")

    flow.deployment.until(lambda: flow.all_accepted("erp", "crm"))
    for name in ("erp", "crm"):
        assert flow.receiver.orders(name) == {f"order/{n}": [1, 2] for n in range(1, 11)}
