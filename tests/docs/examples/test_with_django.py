"""Runs the tests in ``examples/with_django`` in a subprocess, because Django settings are process-wide."""

import os
from pathlib import Path

from outbox_mail.dev.environment import build_libpq_environment
from outbox_mail.embedded import PostgresServer
from tests.docs.examples.example_loader import get_example_folder
from tests.support.fork_server import start_python


def test_django_example_passes_its_tests(postgres: PostgresServer, tmp_path: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    with (tmp_path / "log").open("w+b") as log:
        running = start_python(
            *("-m", "pytest", "-p", "no:cacheprovider"),
            files=(log, log, log),
            environ=environ | build_libpq_environment(postgres.url),
            folder=get_example_folder(__file__),
        )
        code = running.wait(120)

    assert code == 0, (tmp_path / "log").read_text()
