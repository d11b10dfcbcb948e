"""Events reach whoever wants them, through the service's real processes."""

from __future__ import annotations

from tests.integration.events.conftest import Flow


def test_each_destination_gets_what_it_wants(flow: Flow) -> None:
    flow.destinations(erp={"events": ["order.*"]}, finance={"events": ["order.cancelled"]}, bus={})
    flow.emit("stock.moved", first=9)
    # As an INSERT by hand may have it.
    flow.deployment.query("UPDATE outbox_events SET trace_context = '5' RETURNING id")
    flow.deployment.relay()
    flow.deployment.worker()

    flow.emit("order.placed", entities=3)
    flow.emit("order.cancelled", entities=2)

    flow.deployment.until(lambda: flow.all_accepted("erp", "finance", "bus"))
    flow.assert_nothing_is_lost()
    assert [len(flow.receiver.got[name]) for name in ("erp", "finance", "bus")] == [5, 2, 6]
    assert flow.receiver.orders("erp") == {"order/1": [1, 2], "order/2": [1, 2], "order/3": [1]}


def test_without_a_broker_it_is_the_same(flow: Flow) -> None:
    flow.destinations(erp={}, finance={"events": ["order.cancelled"]})
    flow.deployment.start("relay.standalone")

    flow.emit("order.placed", entities=50, each=4)
    flow.emit("order.cancelled", entities=50)

    flow.deployment.until(lambda: flow.all_accepted("erp", "finance"))
    assert flow.receiver.orders("erp") == {f"order/{n}": [1, 2, 3, 4, 5] for n in range(1, 51)}
    assert flow.account("finance") == (50, 50, 0, 0)


def test_a_destination_that_is_taken_out_of_the_file_gets_its_events_when_it_is_back(flow: Flow) -> None:
    flow.destinations(erp={}, bus={})
    relay = flow.deployment.relay()
    relay.terminate()
    relay.wait()
    flow.emit(entities=5, each=3)
    flow.deployment.relay()
    flow.deployment.until(lambda: flow.deployment.query("SELECT count(*) FROM outbox_event_deliveries") == [(30,)])
    flow.destinations(bus={})
    worker = flow.deployment.worker()
    flow.deployment.until(lambda: flow.all_accepted("bus"))
    held = "SELECT error_code FROM outbox_event_holds WHERE value = 'erp' AND until IS NULL"
    flow.deployment.until(lambda: flow.deployment.query(held) == [("destination_missing",)])

    worker.terminate()
    worker.wait()
    flow.destinations(erp={}, bus={})
    flow.deployment.worker()

    flow.deployment.until(lambda: flow.all_accepted("erp"))
    assert flow.deployment.query("SELECT max(attempt_count) FROM outbox_event_deliveries") == [(0,)]
    assert flow.receiver.orders("erp") == {f"order/{n}": [1, 2, 3] for n in range(1, 6)}
