"""The ``events`` commands accept event ids, and report failures that block nothing."""

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from outbox_mail import emit
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]
Run = Callable[..., Any]


@pytest.fixture
def run(database_url: str) -> Run:
    runner = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url), USER="ayse")
    return lambda *arguments: runner("events", *arguments)


def insert_event(connection: Connection, *, blocks: bool = True, **states: str) -> str:
    """Emit an event with one delivery per destination. A state is PENDING, or the error code of a failure."""
    id_ = emit(connection, "order.placed", {}, entity=("order", 42))
    for destination, state in states.items():
        connection.execute(
            """INSERT INTO outbox_event_deliveries (event_id, destination, type, blocks, status, failed_at, error_code)
                SELECT %s, %s, 'order.placed', %s, CASE WHEN code IS NULL THEN 'PENDING' ELSE 'FAILED' END,
                    CASE WHEN code IS NOT NULL THEN now() END, code FROM nullif(%s::text, 'PENDING') code""",
            [id_, destination, blocks and state != "skipped", state],
        )
    return str(id_)


def read_states(connection: Connection) -> dict[str, str]:
    query = "SELECT destination, CASE status WHEN 'FAILED' THEN error_code ELSE status END FROM outbox_event_deliveries"
    return dict(connection.execute(query).fetchall())


@pytest.mark.parametrize(
    ("arguments", "changed"),
    [
        (["requeue"], {"erp": "PENDING", "crm": "PENDING"}),
        (["requeue", "--destination", "old"], {"old": "PENDING"}),
        (["skip"], {"erp": "skipped", "crm": "skipped"}),
        (["discard", "--destination", "erp"], {"erp": "discarded"}),
        (["cancel"], {"bus": "cancelled"}),
    ],
)
def test_event_id_selects_the_eligible_deliveries(connection, run, arguments, changed) -> None:
    states = {"erp": "http_422", "crm": "http_400", "bus": "PENDING", "old": "skipped"}
    result = run(*arguments, insert_event(connection, **states), "--reason", "fixed")

    assert result.code == 0, result.err
    assert read_states(connection) == states | changed


@pytest.mark.parametrize("states", [{"erp": "skipped", "bus": "PENDING"}, {"erp": "PENDING", "bus": "PENDING"}, {}])
def test_skip_by_event_id_never_cancels_an_unrelated_delivery(connection, run, states) -> None:
    result = run("skip", insert_event(connection, **states), "--reason", "again")

    assert result.code != 0
    assert "there is no message" not in result.err
    assert read_states(connection) == states


def test_status_counts_a_failure_that_blocks_nothing(connection, run) -> None:
    insert_event(connection, blocks=False, erp="http_422", old="skipped")

    [status] = run("status", "--json").json["destinations"]

    assert status["destination"] == "erp"
    assert status["failed"] == 1
    assert status["blocked_entities"] == 0
