"""The demo's final check detects every kind of event delivery error."""

import tomllib
from pathlib import Path
from uuid import uuid4

import pytest

from examples.demo.event_checks import EVENT_TYPE_PREFIXES, EmittedEvent, check_events
from examples.demo.receivers.effect_log import Effect


def verdict(statuses: str, booked: list[int], *, stranger: bool = False) -> list[str]:
    """Return the problems for one order. Each letter of ``statuses`` is SENT, PENDING or FAILED."""
    named = {"S": "SENT", "P": "PENDING", "F": "FAILED"}
    emitted = [
        EmittedEvent("order.placed", "order/1", n, named[letter], "http_422" if letter == "F" else None)
        for n, letter in enumerate(statuses, 1)
    ]
    entries = [Effect(uuid4(), "order/1", sequence) for sequence in booked]
    if stranger:
        entries.append(Effect(uuid4(), "order/2", 1))
    return check_events("erp", emitted, entries, 0).problems


@pytest.mark.parametrize(
    ("statuses", "booked"),
    [("SSS", [1, 2, 3]), ("SSP", [1, 2]), ("SPP", [1, 2]), ("PPP", [])],
    ids=["all", "one waits", "the answer is under way", "none yet"],
)
def test_events_applied_once_and_in_order_pass(statuses: str, booked: list[int]) -> None:
    assert verdict(statuses, booked) == []


@pytest.mark.parametrize(
    ("statuses", "booked", "complaint"),
    [
        ("SSS", [1, 3], "[1, 3] took effect instead of [1, 2, 3]"),
        ("SSS", [1, 3, 2], "[1, 3, 2] took effect instead of [1, 2, 3]"),
        ("SSS", [1, 2, 2, 3], "[1, 2, 2, 3] took effect instead of [1, 2, 3]"),
        ("SSS", [1, 2], "[1, 2] took effect instead of [1, 2, 3]"),
        ("SFP", [1], "2 FAILED http_422"),
    ],
    ids=["lost", "out of order", "twice", "never came", "refused"],
)
def test_each_violation_is_reported(statuses: str, booked: list[int], complaint: str) -> None:
    (problem,) = verdict(statuses, booked)
    assert problem.startswith("erp, order/1: ")
    assert complaint in problem


def test_uncommitted_event_is_reported() -> None:
    assert verdict("S", [1], stranger=True) == ["erp, order/2: [1] took effect instead of []"]


def test_expectations_match_destinations_file(root: Path) -> None:
    file = tomllib.loads((root / "examples/demo/receivers/destinations.toml").read_text())
    assert {name: table["events"] for name, table in file["destinations"].items()} == {
        name: [f"{beginning}*"] for name, beginning in EVENT_TYPE_PREFIXES.items()
    }
