"""Run the documented commands for scheduling maintenance."""

import re
import shlex
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.expiry import process_expired_holds
from tests.support.commands import InProcessRunner
from tests.support.guides import read_section


def test_documented_maintenance_commands_succeed(database_url: str, connection: psycopg.Connection[Any]) -> None:
    page = read_section("monitor", "Schedule maintenance")
    # Resuming cancels a schedule only while none of its windows is active.
    day = f"{datetime.now(UTC) + timedelta(days=3):%a}"
    snippets = "".join(re.findall(r"```sh\n(.*?)```", page, re.DOTALL)).replace("Sun ", f"{day} ").splitlines()
    once, again, afterwards, change, resume = (shlex.split(line, comments=True)[1:] for line in snippets if line)
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")

    assert re.search(r"provider 'smtp' is paused from \S+ 22:00:00 UTC until \S+ 23:00:00 UTC", run(*once).out)
    connection.execute("UPDATE outbox_holds SET starts_at = now() - interval '1 h', until = now() - interval '9 s'")
    process_expired_holds(connection, MAIL)
    assert "server migration" in run(*afterwards).out
    assert f"repeating every {day} 22:00-23:00 Europe/Istanbul" in run(*again).out
    assert "23:30:00 UTC" in run(*change).out
    assert run(*resume).code == 0
    assert connection.execute("SELECT count(*) FROM outbox_holds").fetchone() == (0,)
