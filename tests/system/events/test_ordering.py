"""Each destination receives an entity's events in order, even after failures."""

import random
from typing import Any

from tests.support.fixtures.events import DeliveryCounts, EventPipeline


def test_order_survives_failures_and_concurrent_processes(pipeline: EventPipeline) -> None:
    chance = random.Random(7)
    pipeline.receiver.responders["erp"] = lambda _: 503 if chance.random() < 0.2 else 200
    pipeline.deployment.environment |= {"OUTBOX_MAIL_MAX_ATTEMPTS": "50", "OUTBOX_MAIL_BREAKER_FAILURES": "1000"}
    pipeline.write_destinations(erp={}, bus={})
    for _ in range(2):
        pipeline.deployment.start_relay()
        pipeline.deployment.start_worker()

    for _ in range(5):
        pipeline.emit(entities=20, each=2)

    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("erp", "bus"), 90)
    expected = {f"order/{n}": list(range(1, 11)) for n in range(1, 21)}
    assert pipeline.receiver.list_sequences("erp") == pipeline.receiver.list_sequences("bus") == expected


def test_dead_letter_blocks_only_its_entity_and_destination(pipeline: EventPipeline) -> None:
    def refused(event: Any) -> int:
        return 422 if (event["subject"], event["subjectsequence"]) == ("order/3", "2") else 200

    pipeline.receiver.responders |= {"erp": refused, "crm": refused}
    pipeline.write_destinations(erp={}, crm={"after_failure": "skip"}, bus={})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()

    pipeline.emit(entities=5, each=4)

    pipeline.deployment.wait_until(
        lambda: (
            pipeline.all_accepted("bus")
            and pipeline.count_deliveries("erp") == DeliveryCounts(emitted=20, accepted=17, waiting=2, dead=1)
        )
    )
    pipeline.deployment.wait_until(lambda: pipeline.count_deliveries("crm").accepted == 19)
    assert pipeline.count_deliveries("erp") == DeliveryCounts(emitted=20, accepted=17, waiting=2, dead=1)
    assert pipeline.receiver.list_sequences("erp")["order/3"] == [1]
    assert pipeline.receiver.list_sequences("crm")["order/3"] == [1, 3, 4]
    pipeline.assert_nothing_is_lost()


def test_entity_backlog_drains_without_relay_round_trips(pipeline: EventPipeline) -> None:
    pipeline.write_destinations(erp={})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()

    pipeline.emit(each=400)

    pipeline.deployment.wait_until(lambda: pipeline.all_accepted("erp"), 120)
    assert [got.sequence for got in pipeline.receiver.list_accepted("erp")] == list(range(1, 401))
    # A delivery thread claims the entity's next event itself, so the relay publishes only a few.
    [(published,)] = pipeline.deployment.query(
        "SELECT details ->> 'published' FROM outbox_processes WHERE kind = 'relay'"
    )
    assert int(published) < 100


def test_switching_to_skip_releases_old_dead_letters(pipeline: EventPipeline) -> None:
    def refused(event: Any) -> int:
        return 422 if event["subjectsequence"] in {"1", "3"} else 200

    pipeline.receiver.responders |= {"erp": refused, "crm": refused}
    pipeline.write_destinations(erp={}, crm={})
    old = [pipeline.deployment.start_relay(), pipeline.deployment.start_worker()]
    pipeline.emit(each=4)
    pipeline.deployment.wait_until(
        lambda: (
            pipeline.count_deliveries("erp")
            == pipeline.count_deliveries("crm")
            == DeliveryCounts(emitted=4, accepted=0, waiting=3, dead=1)
        ),
        90,
    )
    for process in old:
        process.terminate()
        process.wait(90)

    pipeline.write_destinations(erp={}, crm={"after_failure": "skip"})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()

    # The third event was routed before the switch and fails after it.
    pipeline.deployment.wait_until(
        lambda: pipeline.count_deliveries("crm") == DeliveryCounts(emitted=4, accepted=2, waiting=0, dead=2), 90
    )
    assert pipeline.receiver.list_sequences("crm") == {"order/1": [2, 4]}
    assert pipeline.count_deliveries("erp") == DeliveryCounts(emitted=4, accepted=0, waiting=3, dead=1)
