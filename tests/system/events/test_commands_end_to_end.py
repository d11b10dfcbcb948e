"""The ``events`` commands preserve delivery order while the relay and workers are running."""

from typing import Any

from tests.support.command_runner import CommandRunner
from tests.support.fixtures.events import DeliveryCounts, EventPipeline

REASON = ("--reason", "fixed", "--yes", "--json")


def run_events_command(pipeline: EventPipeline, *arguments: str) -> Any:
    """Run an ``outbox-mail events`` subcommand and return its result."""
    return CommandRunner(**pipeline.deployment.environment, USER="ayse")("events", *arguments, *REASON).json


def test_requeue_and_skip_preserve_order(pipeline: EventPipeline) -> None:
    refused = {("order/2", "2"), ("order/3", "2")}
    pipeline.receiver.responders["erp"] = lambda event: (
        422 if (event["subject"], event["subjectsequence"]) in refused else 200
    )
    pipeline.write_destinations(erp={})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()
    pipeline.emit(entities=3, each=4)
    pipeline.deployment.wait_until(
        lambda: pipeline.count_deliveries("erp") == DeliveryCounts(emitted=12, accepted=6, waiting=4, dead=2)
    )

    run_events_command(pipeline, "skip", "--entity", "order:3")
    refused.clear()
    assert len(run_events_command(pipeline, "requeue", "--entity", "order:2", "--first")["done"]) == 1

    pipeline.deployment.wait_until(
        lambda: pipeline.count_deliveries("erp") == DeliveryCounts(emitted=12, accepted=11, waiting=0, dead=1)
    )
    assert pipeline.receiver.list_sequences("erp") == {
        "order/1": [1, 2, 3, 4],
        "order/2": [1, 2, 3, 4],
        "order/3": [1, 3, 4],
    }


def test_replay_keeps_order_and_ids(pipeline: EventPipeline) -> None:
    pipeline.write_destinations(erp={}, crm={})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()
    pipeline.emit(entities=5, each=4)
    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("erp", "crm"))
    first = {got.id for got in pipeline.receiver.list_accepted("erp")}
    pipeline.receiver.requests.clear()

    assert run_events_command(pipeline, "replay", "erp")["replayed"] == 20

    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("erp"))
    assert {got.id for got in pipeline.receiver.list_accepted("erp")} == first
    assert pipeline.receiver.list_sequences("erp") == {f"order/{n}": [1, 2, 3, 4] for n in range(1, 6)}
    assert pipeline.receiver.requests["crm"] == []
