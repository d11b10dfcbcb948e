"""Mutation tests: removing any one safeguard must make a specific test fail."""

from __future__ import annotations

import json
import os
import re
import select
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE

import psycopg
import pytest
from psycopg import sql

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.migrate import migrate
from tests.support.tiers import defer_further_cases

_COPIED = ("outbox_mail", "relay", "tasks", "migrations", "tests", "docs", "celeryconfig.py", "pyproject.toml")
_TEMPLATE = "migrated"
# Preloads third-party modules and forks for each requested test.
_RUN = """
import json, os, sys
import celery.app.base, hypothesis, pytest, pytest_timeout
import outbox_mail.operations.migrate, relay.wiring
copy = os.path.dirname(__file__)
assert outbox_mail.__file__.startswith(copy) and relay.__file__.startswith(copy)
for name in [name for name in sys.modules if name.partition(".")[0] in ("outbox_mail", "relay")]:
    del sys.modules[name]
for request in sys.stdin:
    if (test := os.fork()) == 0:
        options, environ = json.loads(request)
        os.environ.update(environ)
        os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
        os.dup2(1, 2)
        code = pytest.main(options)
        sys.stdout.flush()
        os._exit(code)
    print(os.waitstatus_to_exitcode(os.waitpid(test, 0)[1]), flush=True)
"""
_TEST_SECONDS = 240
_ANSWER_SECONDS = 270
_OPTIONS = ("-q", "-x", "-p", "no:cacheprovider", "-p", "pytest_timeout", f"--timeout={_TEST_SECONDS}")

MATRIX = "tests/integration/outbox/test_transitions.py"
RETENTION = "tests/integration/periodic_jobs/test_retention.py"
DELIVERY = "tests/integration/delivery/test_delivery.py"
BROKER = "tests/integration/relay/test_broker.py"
TOGETHER = "tests/integration/outbox/test_batched_statements.py"
WAITING = "tests/integration/relay/test_waiting_rows.py"


@dataclass(frozen=True)
class Mutation:
    """A replacement of ``old`` with ``new`` in ``file``, which must make the test ``caught_by`` fail."""

    name: str
    file: str
    old: str
    new: str
    caught_by: str
    expected_output: str


MUTATIONS = (
    Mutation(
        "the claim's number is not compared",
        "outbox_mail/outbox/transition_sql.py",
        "if transition.needs_claim:",
        "if False:",
        f"{MATRIX}::test_stale_claim_changes_nothing",
        "AssertionError",
    ),
    Mutation(
        "acceptance counts from SENDING alone",
        "outbox_mail/outbox/status.py",
        '_define_transition("accept", _SENDING, _PENDING, _FAILED, to=_SENT)',
        '_define_transition("accept", _SENDING, to=_SENT)',
        f"{MATRIX}::test_acceptance_is_recorded_from_any_status",
        "AssertionError",
    ),
    Mutation(
        "two may claim one row",
        "outbox_mail/outbox/transitions.py",
        "AND {build_guard_sql(status.CLAIM)} AND m.due_at <= now()",
        "AND m.due_at <= now()",
        f"{MATRIX}::test_transition_applies_only_from_its_source_statuses",
        "assert True is (<Status.SENDING",
    ),
    Mutation(
        "0 rows are taken for a move that happened",
        "outbox_mail/outbox/deliver/recorder.py",
        "if moved:\n                on_moved()",
        "if True:\n                on_moved()",
        f"{DELIVERY}::test_lost_claim_is_reported_and_changes_nothing",
        "'Retried' == 'ClaimLost'",
    ),
    Mutation(
        "0 rows are taken for an acceptance that was recorded",
        "outbox_mail/outbox/deliver/recorder.py",
        "        if recorded:\n",
        "        if True:\n",
        f"{DELIVERY}::test_late_acceptance_is_recorded_and_duplicate_counted",
        "'Accepted' == 'AcceptedAgain'",
    ),
    Mutation(
        "senders that write together wait for somebody's lock",
        "outbox_mail/outbox/claim_conditions.py",
        "n.id = ANY (%(ids)s::uuid[]) FOR UPDATE SKIP LOCKED",
        "n.id = ANY (%(ids)s::uuid[]) FOR UPDATE",
        f"{TOGETHER}::test_batches_skip_locked_rows",
        "LockNotAvailable",
    ),
    Mutation(
        "two senders are given the same message",
        "outbox_mail/outbox/deliver/recorder.py",
        "claims.pop(job.id, None)",
        "claims.get(job.id)",
        "tests/integration/delivery/test_thread_pool.py::test_contended_message_is_sent_once",
        "AssertionError",
    ),
    Mutation(
        "rows are marked before they are published",
        "relay/polling.py",
        "                published = self._broker.publish(tasks, batch.at)\n",
        "        if batch.at:\n            published = self._broker.publish(tasks, batch.at)\n",
        "tests/system/relay/test_command.py::test_relay_killed_between_publish_and_mark_publishes_again",
        "AssertionError",
    ),
    Mutation(
        "an id that has just left a slow queue is published again",
        "relay/recovery.py",
        "min(at, earlier.get(priority, at))",
        "at",
        f"{BROKER}::test_worker_has_time_to_renew_the_last_ids_of_a_slow_backlog",
        "assert 2 == 0",
    ),
    Mutation(
        "what merely waits in the broker is published again",
        "outbox_mail/outbox/relay_queries.py",
        "least(%(before)s, now() - make_interval(secs => %(seconds)s))",
        "now() - make_interval(secs => %(seconds)s)",
        f"{BROKER}::test_queued_backlog_is_not_republished",
        "AssertionError",
    ),
    Mutation(
        "the order within a key is not asked for",
        "outbox_mail/outbox/claim_conditions.py",
        'AND e.ordering_key IS NOT NULL AND {build_is_unfinished_sql(outbox, "e")}))',
        "AND false))",
        f"{WAITING}::test_only_the_head_of_an_ordering_key_is_published",
        "Extra items in the left set",
    ),
    Mutation(
        "the reaper does not look at the lease",
        "outbox_mail/outbox/transitions.py",
        "AND m.locked_at < now() - make_interval(secs => %(lease_seconds)s)",
        "AND %(lease_seconds)s IS NOT NULL",
        "tests/integration/periodic_jobs/test_reaper.py::test_expired_leases_are_released_in_batches",
        "released: 36 != 35",
    ),
    Mutation(
        "an at-most-once message is sent again after its worker fell silent",
        "outbox_mail/outbox/transitions.py",
        "m.at_most_once OR {is_poison} AS must_fail",
        "{is_poison} AS must_fail",
        f"{MATRIX}::test_at_most_once_row_fails_when_lease_expires",
        "AssertionError",
    ),
    Mutation(
        "a message that kills its workers goes on for ever",
        "outbox_mail/outbox/transitions.py",
        "m.at_most_once OR {is_poison} AS must_fail",
        "m.at_most_once AS must_fail",
        f"{MATRIX}::test_message_that_crashes_workers_fails",
        "assert 'PENDING' == <Status.FAILED",
    ),
    Mutation(
        "retention removes what is being sent",
        "outbox_mail/outbox/status.py",
        "REMOVABLE_STATUSES: Final = frozenset({_SENT, _FAILED})",
        "REMOVABLE_STATUSES: Final = frozenset({_SENDING, _SENT, _FAILED})",
        f"{RETENTION}::test_unfinished_status_is_rejected",
        "DID NOT RAISE",
    ),
    Mutation(
        "retention counts from when a row was written",
        "outbox_mail/outbox/retention.py",
        "AND m.{stamp} < now() - make_interval(secs => %(older_than_seconds)s)",
        "AND m.created_at < now() - make_interval(secs => %(older_than_seconds)s)",
        f"{RETENTION}::test_age_is_measured_from_completion",
        "AssertionError",
    ),
    Mutation(
        "an operator's fault costs an attempt",
        "outbox_mail/outbox/status.py",
        'RELEASE: Final = _define_transition("release", _SENDING, to=_PENDING, needs_claim=True)',
        'RELEASE: Final = _define_transition("release", _SENDING, to=_PENDING, needs_claim=True, counts_attempt=True)',
        f"{MATRIX}::test_only_message_failures_consume_attempts",
        "AssertionError",
    ),
    Mutation(
        "the database lets an impossible row in",
        "migrations/versions/0001_create_the_outbox.py",
        "(status = 'SENT') = (sent_at IS NOT NULL)",
        "true",
        f"{MATRIX}::test_constraints_reject_invalid_row",
        "DID NOT RAISE CheckViolation",
    ),
    Mutation(
        "a status is written elsewhere",
        "outbox_mail/operations/messages/actions.py",
        "from __future__ import annotations\n",
        "from __future__ import annotations\n\n_SQL = \"UPDATE email_messages SET status = 'SENT'\"\n",
        "tests/integration/outbox/test_architecture_rules.py::test_only_the_transitions_write_a_status",
        "operations/messages/actions.py",
    ),
    Mutation(
        "the table of transitions changes without its diagram",
        "outbox_mail/outbox/status.py",
        'EXPIRE: Final = _define_transition("expire", _PENDING, to=_FAILED)',
        'EXPIRE: Final = _define_transition("expire", _PENDING, _SENDING, to=_FAILED)',
        "tests/docs/test_states.py",
        "SENDING --> FAILED: expire",
    ),
    Mutation(
        "the index of due rows holds those that are held",
        "migrations/versions/0001_create_the_outbox.py",
        """unique=False,
        postgresql_where=sa.text("status = 'PENDING' AND published_at IS NULL AND hold_id IS NULL"),""",
        """unique=False,
        postgresql_where=sa.text("status = 'PENDING' AND published_at IS NULL"),""",
        "tests/integration/migration/test_migrations.py::test_migrations_match_metadata",
        "email_messages_due",
    ),
)


@pytest.fixture(scope="module")
def copy(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout to mutate, including its compiled bytecode."""
    folder = tmp_path_factory.mktemp("copy")
    for name in _COPIED:
        if (root / name).is_dir():
            # Skip the temporary files that other processes write while compiling.
            shutil.copytree(root / name, folder / name, ignore=shutil.ignore_patterns("*.pyc.*"))
        else:
            shutil.copy2(root / name, folder / name)
    return folder


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresServer]:
    """A server with a migrated template database, shared by all mutations."""
    with PostgresServer(tmp_path_factory.mktemp("server"), settings={"fsync": "off"}) as server:
        server.create_database(_TEMPLATE)
        migrate(server.get_database_url(_TEMPLATE))
        yield server


def remove_others(server: PostgresServer) -> None:
    """Remove the databases that a test of the copy has left."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        made = connection.execute("SELECT datname FROM pg_database WHERE oid >= 16384 AND NOT datistemplate").fetchall()
        for (name,) in made:
            if name not in (_TEMPLATE, connection.info.dbname):
                connection.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


@pytest.fixture(scope="module")
def runner(copy: Path) -> Iterator[subprocess.Popen[str]]:
    """A process that runs tests in the copied checkout."""
    (copy / "run.py").write_text(_RUN)
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "OUTBOX"))}
    environ |= {"PYTHONPATH": str(copy), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "run.py"]
    with subprocess.Popen(command, cwd=copy, env=environ, stdin=PIPE, stdout=PIPE, text=True) as runner:
        yield runner
        runner.kill()


def run(runner: subprocess.Popen[str], copy: Path, test: str, environ: dict[str, str]) -> tuple[int, str]:
    """Run a test and return its exit code and output."""
    assert runner.stdin
    assert runner.stdout
    if runner.poll() is None:
        print(json.dumps([[*_OPTIONS, test], environ]), file=runner.stdin, flush=True)
    answers, _, _ = select.select([runner.stdout], [], [], _ANSWER_SECONDS)
    assert answers, f"no answer within {_ANSWER_SECONDS} s; the test output: {(copy / 'output').read_text()}"
    answer = runner.stdout.readline()
    assert answer, f"the runner ended with exit code {runner.wait()}"
    return int(answer), (copy / "output").read_text()


@pytest.mark.parametrize("mutation", defer_further_cases(MUTATIONS, keep=5), ids=lambda mutation: mutation.name)
def test_mutation_is_detected(
    mutation: Mutation, runner: subprocess.Popen[str], copy: Path, server: PostgresServer, root: Path
) -> None:
    path = copy / mutation.file
    text = path.read_text()
    assert text.count(mutation.old) == 1, f"{mutation.file} has changed: {mutation.old!r} must occur exactly once"
    path.write_text(text.replace(mutation.old, mutation.new, 1))

    # A mutated migration needs a new database, unless the test runs the migrations itself.
    is_ready = mutation.caught_by.startswith("tests/integration/migration") or not mutation.file.startswith(
        "migrations"
    )
    try:
        code, output = run(runner, copy, mutation.caught_by, {"READY_POSTGRES": server.url} if is_ready else {})
    finally:
        remove_others(server)
        # Restoring the modification time invalidates the mutated bytecode.
        shutil.copy2(root / mutation.file, path)

    # 1: tests ran, and some failed. An error while collecting, or in a fixture, proves nothing.
    assert code == 1, output
    assert re.search(r"^1 failed", output.splitlines()[-1]), output
    assert " error" not in output.splitlines()[-1]
    assert mutation.expected_output in output, output
