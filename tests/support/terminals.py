"""Runs the ``outbox-mail`` command in a pseudo-terminal."""

import os
import pty
import re
import termios
from contextlib import suppress
from pathlib import Path

from tests.support.command_runner import COMMAND, CommandRunner
from tests.support.fork_server import start_python


def run_in_terminal(
    run: CommandRunner, *arguments: str, width: int, typed: str = "", **settings: str
) -> tuple[int, str]:
    """Return the command's exit code and everything that it wrote to a terminal with ``width`` columns."""
    leader, follower = pty.openpty()
    termios.tcsetwinsize(follower, (24, width))
    os.write(leader, typed.encode())
    inherited = run.build_environment(TERM="xterm-256color", **settings)
    environ = {name: value for name, value in inherited.items() if name not in {"COLUMNS", "LINES", "NO_COLOR"}}
    with os.fdopen(follower, "r+b", buffering=0) as terminal:
        process = start_python(str(COMMAND), *arguments, files=[terminal] * 3, environ=environ, folder=Path.cwd())
    written = b""
    try:
        # Linux reports the end of the output as an error.
        with suppress(OSError):
            while chunk := os.read(leader, 65536):
                written += chunk
        return process.wait(60), written.decode()
    finally:
        process.kill()
        os.close(leader)


def read_screen(run: CommandRunner, *arguments: str, width: int, **settings: str) -> list[str]:
    """Return the lines that a successful command shows in a terminal, without their colours."""
    code, written = run_in_terminal(run, *arguments, width=width, **settings)
    assert code == 0, written
    return re.sub(r"\x1b\[[\d;]*m", "", written).splitlines()
