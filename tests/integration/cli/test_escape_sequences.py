"""Control characters in stored data never reach the terminal."""

from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from tests.support.commands import InProcessRunner

_NAME = "Ada\x1b]0;title\x07\x1b[8m\x9b2J \u0645\u200c\u06cc"


@pytest.mark.parametrize("command", ["read ID --text", "read ID", "preview ID --text", "person ada@example.com"])
def test_escape_sequences_are_neutralised(
    command: str, run: InProcessRunner, connection: psycopg.Connection[Any], hello: Path
) -> None:
    with connection.transaction():
        id_ = enqueue(connection, to="ada@example.com", template="HELLO", parameters={"name": _NAME})

    done = run(
        *command.replace("ID", str(id_)).split(), OUTBOX_MAIL_TEMPLATES=str(hello), OUTBOX_MAIL_PROVIDER_URL="console:"
    )

    assert done.code == 0, done.err
    assert "\\x1b[8m" in done.out
    assert not {"\x1b", "\x07", "\x9b"} & set(done.out + done.err)
    if "--text" in command:
        assert "\u0645\u200c\u06cc" in done.out, "Persian needs its zero-width non-joiner"


def test_help_keeps_its_colours(run: InProcessRunner) -> None:
    done = run("read", "--help", FORCE_COLOR="1", NO_COLOR=None, TERM="xterm")

    assert done.code == 0
    assert "\\x1b" not in done.out
