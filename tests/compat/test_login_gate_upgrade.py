"""Workers of 0.8.0 and of this version can share an account's login record.

Three accounts go through the same random steps: one with 0.8.0's ``LoginGate``, one with the current one, and one with
either at random. They must get the same answers and store the same JSON. The test controls the database's clock.
"""

import os
import random
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from psycopg import Connection
from psycopg.conninfo import make_conninfo

from tests.support.releases import Shell, open_shell

_CREATE_CLOCK: Final = """
    CREATE TABLE test_clock AS SELECT timestamptz '2030-01-01 12:00:00.123456Z' AS at;
    CREATE FUNCTION public.clock_timestamp() RETURNS timestamptz LANGUAGE sql AS 'SELECT at FROM test_clock'"""
_ADD_FAILURE: Final = """
    UPDATE outbox_provider_records
    SET state = state || jsonb_build_object('streak', %s::int), failed_at = (SELECT at FROM test_clock)"""
_PAUSES_SECONDS: Final = (0.25, 7.25, 7.5, 9.75, 10, 300.75, 301, 601.75, 602)
"""Each wait of the rules, and a moment less."""
_STEP_WEIGHTS: Final = {"start": 40, "finish": 30, "pause": 18, "reject": 5, "resume": 3, "fail": 3, "delete": 1}
_STEPS: Final = 1500


@dataclass
class Accounts:
    """Applies each step to the three accounts, and compares the results."""

    connection: Connection[Any]
    old: Shell
    new: Shell
    randomness: random.Random

    def choose_workers(self) -> dict[str, Shell]:
        return {"old": self.old, "new": self.new, "mixed": self.randomness.choice([self.old, self.new])}

    def call(self, workers: Mapping[str, Shell], function: str, *arguments: Any) -> Any:
        answers = {account: worker.call(function, account, *arguments) for account, worker in workers.items()}
        assert answers == dict.fromkeys(workers, answers["old"]), (function, arguments)
        rows = {account: self.read_row(account) for account in workers}
        assert rows == dict.fromkeys(workers, rows["old"]), (function, arguments)
        return answers["old"]

    def read_row(self, account: str) -> Any:
        # As text, 0 differs from 0.0.
        return self.connection.execute(
            "SELECT state::text, failed_at FROM outbox_provider_records WHERE provider = %s", [f"erp/{account}"]
        ).fetchone()


@pytest.fixture
def shells(
    root: Path, format_20_release: Path, database_url: str, connection: Connection[Any]
) -> Iterator[tuple[Shell, Shell]]:
    """A worker of 0.8.0 and a current one, which both read the time from ``test_clock``."""
    connection.execute(_CREATE_CLOCK)
    url = make_conninfo(database_url, options="-c search_path=public,pg_catalog")
    environment = {**os.environ, "OUTBOX_MAIL_DATABASE_URL": url}
    with (
        open_shell(format_20_release, environment, "login_gate_shell.py") as old,
        open_shell(root, environment, "login_gate_shell.py") as new,
    ):
        assert Path(old.call("get_source_path")).is_relative_to(format_20_release)
        assert Path(new.call("get_source_path")).is_relative_to(root / "outbox_mail")
        yield old, new


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 8))])
def test_both_versions_decide_and_store_the_same(
    shells: tuple[Shell, Shell], connection: Connection[Any], seed: int
) -> None:
    randomness = random.Random(seed)
    accounts = Accounts(connection, *shells, randomness)
    running: dict[int, dict[str, Shell]] = {}
    decisions: Counter[str] = Counter()
    renewal_counts = set()

    for number in range(_STEPS):
        [step] = randomness.choices(list(_STEP_WEIGHTS), list(_STEP_WEIGHTS.values()))
        [password] = randomness.choices(["usual", "changed"], [15, 1])
        [token] = randomness.choices(["a", "b", "c"], [4, 1, 1])
        workers = accounts.choose_workers()
        if step == "start":
            code = accounts.call(workers, "start_login", number, password, token)["code"]
            decisions[code] += 1
            if code == "started":
                running[number] = workers
        elif step == "finish" and running:
            finished = randomness.choice(list(running))
            [code] = randomness.choices([None, "timeout", "http_401"], [1, 1, 4])
            accounts.call(running.pop(finished), "finish_login", finished, code)
        elif step == "pause":
            seconds = randomness.choice(_PAUSES_SECONDS)
            connection.execute("UPDATE test_clock SET at = at + make_interval(secs => %s)", [seconds])
        elif step == "reject":
            accounts.call(workers, "reject_open_connection", password, token)
        elif step == "resume":
            accounts.call(workers, "resume")
        elif step == "fail":
            connection.execute(_ADD_FAILURE, [number])
        elif step == "delete":
            connection.execute("DELETE FROM outbox_provider_records")
        renewal_counts.update(connection.execute("SELECT state #> '{login,renewals}' FROM outbox_provider_records"))

    # The steps must have reached every kind of decision, and the longest wait.
    assert set(decisions) == {"started", "timeout", "http_401", "smtp_535"}
    assert renewal_counts >= {(0,), (1,), (2,), (3,)}
