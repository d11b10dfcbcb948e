"""The command status goes on looking for as long as somebody watches."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
from typing import Any

import psycopg
import pytest

from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.testing.command import COMMAND, Command
from outbox_mail.testing.waiting import until


def test_who_watches_sees_what_changes_until_ctrl_c(run: Command, connection: psycopg.Connection[Any]) -> None:
    watching = subprocess.Popen(
        [COMMAND, "status", "--watch", "--json"], stdout=subprocess.PIPE, env=run.environment(), text=True
    )
    with watching:
        assert watching.stdout
        assert json.loads(watching.stdout.readline())["verdict"]["sentence"] == "No relay, worker or beat is running."
        for kind in ("relay", "worker", "beat"):
            record_heartbeat(connection, kind, "idle", started=True)
        while "The outbox is healthy." not in watching.stdout.readline():
            pass
        watching.send_signal(signal.SIGINT)
    assert watching.returncode == 0


def test_in_a_terminal_the_sentence_is_on_top_and_the_screen_is_given_back(
    run: Command, connection: psycopg.Connection[Any], request: pytest.FixtureRequest
) -> None:
    leader, follower = pty.openpty()
    watching = subprocess.Popen(
        [COMMAND, "status", "-w"], stdout=follower, env={**run.environment(), "TERM": "xterm"}, close_fds=True
    )
    # Nobody else would end it if this test fails.
    request.addfinalizer(watching.kill)
    os.close(follower)
    shown = b""
    while b"is running." not in shown:
        shown += os.read(leader, 10_000)
    with connection.transaction():
        connection.execute("LOCK TABLE email_messages")
        cancel = (
            "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE relation = 'email_messages'::regclass AND NOT granted"
        )
        until(lambda: connection.execute(cancel).fetchone())
        # Too slow an answer does not end it.
        shown = b""
        while b"timed out after" not in shown:
            shown += os.read(leader, 10_000)
    while b"is running." not in shown:
        shown += os.read(leader, 10_000)
    watching.send_signal(signal.SIGINT)
    while b"\x1b[?1049l" not in shown:
        shown += os.read(leader, 10_000)
    assert watching.wait(60) == 0
    os.close(leader)
