"""Runs the ``outbox-mail`` command in a subprocess."""

import json
import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

from outbox_mail.settings import ENV_PREFIX
from tests.support.fork_server import start_python
from tests.support.search_path import hide_schema_from_process

COMMAND: Final = Path(sys.executable).parent / "outbox-mail"
_TIMEOUT_SECONDS: Final = 60


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The parsed standard output, which must be exactly one line of JSON."""
        if self.out.count("\n") != 1:
            raise AssertionError(self)
        return json.loads(self.out)


class CommandRunner:
    """A callable that runs the ``outbox-mail`` command, for example ``run("list", "--json")``.

    Keyword arguments set environment variables. A value of None leaves the variable unset.
    """

    def __init__(self, **settings: str | None) -> None:
        self._settings = settings

    def __call__(self, *arguments: str, stdin: str | None = None, **settings: str | None) -> CommandResult:
        """Run the command to completion. Raise ``AssertionError`` if it prints a traceback."""
        with TemporaryFile() as input_file, TemporaryFile() as out, TemporaryFile() as err:
            input_file.write((stdin or "").encode())
            input_file.seek(0)
            environ = self.build_environment(**settings)
            process = start_python(
                str(COMMAND), *arguments, files=(input_file, out, err), environ=environ, folder=Path.cwd()
            )
            try:
                process.wait(_TIMEOUT_SECONDS)
            finally:
                process.kill()
            out.seek(0)
            err.seek(0)
            result = CommandResult(process.returncode, out.read().decode(), err.read().decode())
        if "Traceback" in result.err:
            raise AssertionError(result.err)
        return result

    def build_environment(self, **settings: str | None) -> Mapping[str, str]:
        """Return a copy of ``os.environ`` with the ``OUTBOX_MAIL_*`` variables removed and the given settings added."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
        given = {name: value for name, value in (self._settings | settings).items() if value is not None}
        return hide_schema_from_process(kept | given)
