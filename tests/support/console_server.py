"""Runs the console in a subprocess, and configures its users."""

import http.client
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.support.command_runner import CommandRunner
from tests.support.fork_server import start_python

PROXY_USERS_FILE = """
[proxy]
addresses = ["10.0.0.0/24"]
user_header = "X-Forwarded-User"
groups_header = "X-Forwarded-Groups"
operator = ["operator"]
support = ["support"]
viewer = ["viewer"]
"""


class ConsoleResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str


class Console:
    """A running ``outbox-mail console``."""

    def __init__(self, url: str) -> None:
        self.address = urlsplit(url)

    def get(self, path: str = "/", **headers: str) -> ConsoleResponse:
        client = http.client.HTTPConnection(str(self.address.hostname), self.address.port, timeout=60)
        try:
            client.request("GET", path, headers=headers)
            answer = client.getresponse()
            return ConsoleResponse(answer.status, answer.headers, answer.read().decode())
        finally:
            client.close()


@contextmanager
def run_console(database_url: str, *arguments: str, **settings: str) -> Iterator[Console]:
    environ = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url).build_environment(**settings)
    reader, writer = os.pipe()
    with os.fdopen(reader) as said:
        with os.fdopen(writer, "wb") as output, Path(os.devnull).open("r+b") as nothing:
            command = ("-m", "outbox_mail.console", "--port=0", *arguments)
            process = start_python(*command, files=(nothing, output, nothing), environ=environ, folder=Path.cwd())
        with process:
            try:
                yield Console(said.readline().strip())
            finally:
                process.terminate()
