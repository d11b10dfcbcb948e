"""``doctor`` reports the overhead of JIT, which the embedded PostgreSQL lacks."""

from typing import Any

import psycopg
import pytest

from outbox_mail.operations.doctor import Severity, postgres_settings
from tests.support.doctor_checks import run_session_checks


def test_jit_overhead_is_reported(
    connection: psycopg.Connection[Any], database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if connection.execute("SELECT pg_jit_available()").fetchall() != [(True,)]:
        pytest.skip("needs a PostgreSQL with JIT: Debian's")
    # Compilation time depends on the machine.
    monkeypatch.setattr(postgres_settings, "_SLOW_MILLISECONDS", 0.0)
    # Compile every query, but optimise none. That takes longer than doctor waits, and PostgreSQL cannot interrupt it.
    costs = {"jit_above_cost": "0", "jit_inline_above_cost": "-1", "jit_optimize_above_cost": "-1"}

    # Not in the URL, whose options override the service's own jit=off.
    connection.execute(f"ALTER DATABASE {connection.info.dbname} SET jit = on".encode())

    behind_a_pooler = run_session_checks(database_url, pooler=True, **costs)

    assert behind_a_pooler["database"].level is Severity.OK
    assert behind_a_pooler["JIT"].level is Severity.WARNING
    assert "SET jit = off" in behind_a_pooler["JIT"].advice
    assert "JIT" not in run_session_checks(database_url, **costs)
