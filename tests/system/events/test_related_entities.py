"""First orders wait for their customers in real relays and workers."""

from typing import Any

from outbox_mail import emit
from tests.support.fixtures.events import DeliveryCounts, EventPipeline


def place_first_orders(pipeline: EventPipeline, numbers: range) -> None:
    with pipeline.connect() as connection:
        for number in numbers:
            with connection.transaction():
                emit(connection, "customer.registered", {}, entity=("customer", number), priority="bulk")
                emit(connection, "order.placed", {}, entity=("order", number), after=[("customer", number)])


def assert_customers_arrived_first(pipeline: EventPipeline, name: str, numbers: range) -> None:
    arrivals = [request.entity for request in pipeline.receiver.list_accepted(name)]
    for number in numbers:
        assert arrivals.index(f"customer/{number}") < arrivals.index(f"order/{number}")


def test_failed_customer_blocks_only_its_order_at_that_destination(pipeline: EventPipeline) -> None:
    def refuse_one_customer(event: Any) -> int:
        return 422 if event["subject"] == "customer/0" else 200

    pipeline.receiver.responders["erp"] = refuse_one_customer
    pipeline.write_destinations(erp={}, bus={}, warehouse={"events": ["order.*"]})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()

    place_first_orders(pipeline, range(20))

    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("bus", "warehouse"))
    expected = DeliveryCounts(emitted=40, accepted=38, waiting=1, dead=1)
    pipeline.deployment.wait_until(lambda: pipeline.count_deliveries("erp") == expected)
    assert "order/0" not in pipeline.receiver.list_sequences("erp")

    del pipeline.receiver.responders["erp"]
    assert pipeline.run("events", "requeue", "--destination", "erp", "--reason", "fixed", "--yes").code == 0
    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("erp"))
    assert_customers_arrived_first(pipeline, "erp", range(20))
    assert_customers_arrived_first(pipeline, "bus", range(20))


def test_circuit_breaker_probes_with_a_customer_instead_of_a_waiting_order(pipeline: EventPipeline) -> None:
    pipeline.write_destinations(erp={})
    pipeline.receiver.stop()
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()
    pipeline.emit(first=100)
    pipeline.deployment.wait_until(
        lambda: pipeline.deployment.query("SELECT 1 FROM outbox_event_holds WHERE kind = 'breaker'")
    )
    place_first_orders(pipeline, range(20))
    assert pipeline.run("events", "cancel", "--entity", "order:100", "--reason", "test", "--yes").code == 0

    pipeline.receiver.start()

    pipeline.deployment.wait_until(lambda: pipeline.count_deliveries("erp").accepted == 40, 90)
    assert_customers_arrived_first(pipeline, "erp", range(20))
