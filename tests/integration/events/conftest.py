"""Fixtures that deliver events through real service processes to an HTTP receiver."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest

from outbox_mail.events.destinations.patterns import matches_any_pattern
from outbox_mail.testing.deployment import Deployment
from tests.integration.events.receiver import Receiver
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url
from tests.support.polling import LeastPrivilegeDeployment

_EMIT = """
    WITH entity AS (
        INSERT INTO outbox_event_entities AS e (entity_type, entity_id, last_seq)
        SELECT 'order', n::text, %(each)s FROM generate_series(%(first)s::int, %(first)s::int + %(entities)s - 1) n
        ON CONFLICT (entity_type, entity_id) DO UPDATE SET last_seq = e.last_seq + excluded.last_seq
        RETURNING *)
    INSERT INTO outbox_events (id, type, entity_type, entity_id, seq, data)
    SELECT gen_random_uuid(), %(type)s, entity_type, entity_id, last_seq - %(each)s + n, json_build_object('n', n)
    FROM generate_series(1, %(each)s) n, entity ORDER BY n"""


class DeliveryCounts(NamedTuple):
    """A destination's event counts: emitted = accepted + waiting + dead."""

    emitted: int
    accepted: int
    waiting: int
    dead: int


class PluginDeployment(LeastPrivilegeDeployment):
    """A deployment whose processes can load the destination in ``plugins``."""

    def start(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        # Setting PYTHONPATH would also work, but would prevent forking from a preloaded process.
        return super().start("tests.integration.events.plugin_launcher", *arguments, **environment)


@dataclass
class EventPipeline:
    """A deployment that delivers events to ``receiver``, with one URL path per destination."""

    deployment: Deployment
    receiver: Receiver
    folder: Path

    def write_destinations(self, **described: dict[str, Any]) -> None:
        """Write the destinations file for processes started later. ``events`` defaults to all types."""
        lines = []
        for name, keys in described.items():
            table = {"url": f"plain://127.0.0.1:{self.receiver.port}/{name}", "events": ["*"], **keys}
            values = {
                key: str(value).lower() if isinstance(value, bool) else repr(value) for key, value in table.items()
            }
            lines += [f"[destinations.{name}]", *(f"{key} = {value}" for key, value in values.items())]
        path = self.folder / "destinations.toml"
        path.write_text("\n".join(lines))
        self.deployment.environment["OUTBOX_MAIL_DESTINATIONS"] = str(path)
        self._wanted = {name: keys.get("events", ["*"]) for name, keys in described.items()}

    def emit(self, type_: str = "order.placed", *, entities: int = 1, each: int = 1, first: int = 1) -> None:
        """Emit ``each`` events for each of ``entities`` orders, starting at order ``first``, in one transaction."""
        given = {"type": type_, "entities": entities, "each": each, "first": first}
        self.deployment.query(_EMIT + " RETURNING 1", given)

    def run(self, *arguments: str) -> Any:
        """Run a command as an operator who has the current destinations file."""
        return InProcessRunner(
            OUTBOX_MAIL_DATABASE_URL=build_role_url("console", self.deployment.database_url),
            OUTBOX_MAIL_DESTINATIONS=str(self.folder / "destinations.toml"),
            USER="ayse",
        )(*arguments)

    def connect(self) -> psycopg.Connection[Any]:
        """Open a producer connection."""
        return psycopg.connect(self.deployment.database_url, autocommit=True)

    def count_deliveries(self, name: str) -> DeliveryCounts:
        """Count a destination's events by status, and assert that every SENT event arrived."""
        rows = self.deployment.query(
            """SELECT e.id::text, e.type, e.routed_at IS NULL, d.status
                FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id AND d.destination = %s""",
            [name],
        )
        wanted = [row for row in rows if matches_any_pattern(self._wanted[name], row[1])]
        found = Counter("PENDING" if unrouted else status for _, _, unrouted, status in wanted)
        arrived = {got.id for got in self.receiver.list_accepted(name)}
        assert {id_ for id_, _, _, status in wanted if status == "SENT"} <= arrived
        return DeliveryCounts(len(wanted), found["SENT"], found["PENDING"] + found["SENDING"], found["FAILED"])

    def assert_nothing_is_lost(self) -> None:
        """Assert that every event is accepted, waiting or dead-lettered at each of its destinations."""
        for name in self._wanted:
            emitted, *parts = self.count_deliveries(name)
            assert emitted == sum(parts), name

    def all_accepted(self, *names: str) -> bool:
        """Return whether every event for these destinations is SENT."""
        return all((account := self.count_deliveries(name)).accepted == account.emitted > 0 for name in names)


@pytest.fixture
def pipeline(deployment: Deployment, tmp_path: Path) -> Iterator[EventPipeline]:
    """A pipeline with only the receiver running. Write the destinations before starting relays and workers."""
    plugged = PluginDeployment(**vars(deployment))
    with Receiver() as receiver:
        yield EventPipeline(plugged, receiver, tmp_path)
        plugged.end()
