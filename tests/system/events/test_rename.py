"""Renaming a destination while real relays and workers deliver its events."""

from typing import Any

from outbox_mail.events.outbox import EVENTS
from tests.support.fixtures.events import EventPipeline

RENAME = ("events", "rename", "erp", "sap", "--reason", "test", "--yes", "--json")


def test_a_rename_under_traffic_sends_each_event_once_and_in_order(pipeline: EventPipeline) -> None:
    deployment, receiver = pipeline.deployment, pipeline.receiver
    url = f"plain://127.0.0.1:{receiver.port}/erp"

    def start(name: str) -> list[Any]:
        pipeline.write_destinations(**{name: {"url": url, "backfill": True}}, crm={})
        return [deployment.start_relay(), deployment.start_worker()]

    def emit_and_wait_for_crm() -> None:
        pipeline.emit(entities=10)
        deployment.wait_until(lambda: pipeline.all_accepted("crm"))

    old_processes = start("erp")
    emit_and_wait_for_crm()
    assert pipeline.run("pause", "destination", "sap", "--reason", "test").code == 0
    start("sap")
    emit_and_wait_for_crm()
    for process in old_processes:
        process.terminate()
        process.wait()
    emit_and_wait_for_crm()

    pipeline.emit(entities=10)
    deployment.wait_until(lambda: pipeline.run(*RENAME).code == 0)
    emit_and_wait_for_crm()
    assert pipeline.run("resume", "destination", "sap").code == 0
    start("erp")
    deployment.wait_until(lambda: deployment.query(f"SELECT 1 FROM {EVENTS.table} WHERE destination = 'erp'"))
    emit_and_wait_for_crm()

    deployment.wait_until(
        lambda: not deployment.query(f"SELECT 1 FROM {EVENTS.table} WHERE destination = 'sap' AND sent_at IS NULL")
    )
    for name in ("erp", "crm"):
        assert receiver.list_sequences(name) == {f"order/{n}": [1, 2, 3, 4, 5, 6] for n in range(1, 11)}
        assert len(receiver.requests[name]) == 60
