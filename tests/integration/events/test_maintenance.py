"""Planned maintenance while events flow: no request in it, none lost, in order afterwards."""

from __future__ import annotations

import threading
import time
from datetime import timedelta

import psycopg
import pytest

from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.holds.pause_resume import pause, resume
from tests.integration.events.conftest import Flow


def planned(flow: Flow, *, starts: float, lasts: float) -> tuple[float, float]:
    """Plan maintenance for the ERP; from when until when it is, in seconds since 1970."""
    with psycopg.connect(flow.deployment.database_url, autocommit=True) as connection:
        hold = pause(
            connection,
            "provider",
            "erp",
            by="ayse",
            reason="new disks",
            starts=timedelta(seconds=starts),
            until=timedelta(seconds=lasts),
            outbox=EVENTS,
        )
    return hold.starts_at.timestamp(), hold.until.timestamp()


def in_order(flow: Flow, name: str) -> bool:
    return all(numbers == sorted(numbers) for numbers in flow.receiver.orders(name).values())


def assert_nobody_was_to_blame(flow: Flow) -> None:
    assert flow.deployment.query("SELECT sum(attempt_count) FROM outbox_event_deliveries") == [(0,)]
    assert flow.deployment.query("SELECT count(*) FROM outbox_event_attempts") == [(0,)]
    assert flow.deployment.query("SELECT count(*) FROM outbox_event_holds WHERE kind = 'breaker'") == [(0,)]


def test_a_destination_gets_no_request_in_its_maintenance_and_all_events_afterwards(flow: Flow) -> None:
    asked: list[tuple[float, float]] = []

    def slowly(_event: object) -> int:
        began_at = time.time()
        time.sleep(0.05)
        asked.append((began_at, time.time()))
        return 200

    flow.receiver.answers["erp"] = slowly
    flow.destinations(erp={}, bus={})
    flow.deployment.relay()
    for _ in range(2):
        flow.deployment.worker()
    flow.emit(entities=5)
    flow.deployment.until(lambda: flow.all_accepted("erp", "bus"))
    starts_at, ends_at = planned(flow, starts=2, lasts=2)

    while time.time() < ends_at:
        flow.emit(entities=5, each=2)
        time.sleep(0.4)

    flow.deployment.until(lambda: flow.all_accepted("erp", "bus"), 60)
    assert [times for times in asked if times[1] > starts_at and times[0] < ends_at] == []
    assert in_order(flow, "erp")
    flow.assert_nothing_is_lost()
    assert_nobody_was_to_blame(flow)


@pytest.mark.parametrize("down", ["refuses connections", "answers no more"])
def test_a_destination_that_goes_down_a_little_early_is_not_to_blame(flow: Flow, down: str) -> None:
    is_down, is_back = threading.Event(), threading.Event()

    def answer(_event: object) -> int:
        if is_down.is_set():
            is_back.wait()
        return 200

    flow.receiver.answers["erp"] = answer
    url = f"http://127.0.0.1:{flow.receiver.port}/erp"
    flow.destinations(erp={"url": url, "allow": ["127.0.0.1"], "secrets": []})
    flow.deployment.relay()
    flow.deployment.worker()
    flow.emit(entities=5)
    flow.deployment.until(lambda: flow.all_accepted("erp"))
    starts_at, _ = planned(flow, starts=3, lasts=600)

    time.sleep(max(0.0, starts_at - 1.5 - time.time()))
    if down == "refuses connections":
        flow.receiver.stop()
    else:
        is_down.set()
    while time.time() < starts_at + 0.5:
        flow.emit(entities=5)
        time.sleep(0.1)
    if down == "refuses connections":
        flow.receiver.start()
    is_back.set()
    with flow.connected() as connection:
        resume(connection, "provider", "erp", outbox=EVENTS)

    flow.deployment.until(lambda: flow.all_accepted("erp"), 60)
    assert in_order(flow, "erp")
    assert_nobody_was_to_blame(flow)


def test_a_window_of_the_file_is_kept_from_the_start_until_a_person_ends_it(flow: Flow) -> None:
    flow.destinations(erp={"maintenance": ["2020-01-01 00:00 - 2199-01-01 00:00 Europe/Istanbul"]}, bus={})
    flow.emit(entities=5, each=3)
    flow.deployment.relay()
    flow.deployment.worker()
    flow.deployment.until(lambda: flow.all_accepted("bus"))
    assert flow.receiver.got["erp"] == []
    assert flow.account("erp") == (15, 0, 15, 0)

    with psycopg.connect(flow.deployment.database_url, autocommit=True) as connection:
        resume(connection, "provider", "erp", outbox=EVENTS)

    flow.deployment.until(lambda: flow.all_accepted("erp"))
    assert flow.receiver.orders("erp") == {f"order/{n}": [1, 2, 3] for n in range(1, 6)}
    assert_nobody_was_to_blame(flow)
