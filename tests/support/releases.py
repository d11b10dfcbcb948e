"""Lists the releases, and reads and runs their checkouts."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

RELEASES: Final = {
    "0.1.0": "released",
    "0.2.0": "format_5_release",
    "0.3.0.dev0": "format_8_release",
    "0.3.0": "format_10_release",
    "0.4.0": "format_13_release",
    "0.5.0": "format_15_release",
    "0.6.0": "format_17_release",
    "0.7.0": "format_19_release",
    "0.8.0": "format_20_release",
}
"""Maps each version, oldest first, to the fixture that checks it out."""
PREVIOUS_VERSION: Final = list(RELEASES)[-1]
_PROGRAMS: Final = Path(__file__).parents[1] / "compat"


def list_release_cases(since: str = "0.1.0") -> list[Any]:
    """Return the releases' fixture names as test cases. CI runs the last one, and the release check runs the others."""
    versions = list(RELEASES)
    return [
        pytest.param(RELEASES[version], id=version, marks=() if version == PREVIOUS_VERSION else pytest.mark.release)
        for version in versions[versions.index(since) :]
    ]


def read_manual(checkout: Path) -> str:
    """Return the README and all documentation pages as one string."""
    return "\n".join(page.read_text() for page in [checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))])


def run_script(name: str, checkout: Path, argument: Any) -> Any:
    """Run a script in ``tests/compat`` against the code in ``checkout``. Its input and output are JSON."""
    environ = {"PYTHONPATH": str(checkout), "OUTBOX_MAIL_DATABASE_URL": "postgresql://unused@127.0.0.1/unused"}
    result = subprocess.run(
        [sys.executable, _PROGRAMS / name],
        input=json.dumps(argument),
        cwd=checkout,
        env=os.environ | environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout.splitlines()[-1])


@dataclass
class Shell:
    """A running ``release_shell.py``, or another script that answers calls in the same way."""

    process: subprocess.Popen[str]

    def call(self, function: str, *arguments: Any, **options: Any) -> Any:
        """Call a function of the script and return its result."""
        print(json.dumps([function, arguments, options], default=str), file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line, f"{function}{arguments} failed; see the captured standard error"
        return json.loads(line)

    def run(self, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.call("run_command", *command.split())
        assert result["code"] == 0, (command, result)
        return result["output"]

    def read_json(self, command: str) -> Any:
        return json.loads(self.run(f"{command} --json"))


@contextmanager
def open_shell(checkout: Path, environment: Mapping[str, str], script: str = "release_shell.py") -> Iterator[Shell]:
    """Start a script in ``tests/compat`` against the code in ``checkout``."""
    paths = os.pathsep.join(filter(None, [str(checkout), environment.get("PYTHONPATH")]))
    with subprocess.Popen(
        [sys.executable, _PROGRAMS / script],
        cwd=checkout,
        env={**environment, "PYTHONPATH": paths},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield Shell(process)
        finally:
            process.kill()
