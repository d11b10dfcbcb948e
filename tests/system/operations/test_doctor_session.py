"""``doctor`` reports the overhead of JIT, which the embedded PostgreSQL lacks."""

from __future__ import annotations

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
    costs = dict.fromkeys(("jit_above_cost", "jit_inline_above_cost", "jit_optimize_above_cost"), "0")

    # Not in the URL, whose options override the service's own jit=off.
    connection.execute(f"ALTER DATABASE {connection.info.dbname} SET jit = on".encode())

    behind_a_pooler = run_session_checks(database_url, pooler=True, **costs)["JIT"]

    assert behind_a_pooler.level is Severity.WARNING
    assert "SET jit = off" in behind_a_pooler.advice
    assert "JIT" not in run_session_checks(database_url, **costs)
