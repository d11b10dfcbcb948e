"""Lists the releases, and checks out and runs their code."""

import fcntl
import io
import json
import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.deployment import Deployment

RELEASES: Final = {
    "0.1.0": "0a40a7e53963f7fc2d02b89769eee33b326511c6",
    "0.2.0": "e6c9391a964c8623cf7bee88d47a7229f01d611b",
    "0.3.0.dev0": "fdc931a9976fae6a0010702d24338f53b3d929bd",
    "0.3.0": "619e609a26080a2641f6a9a3a19bf96d3963f601",
    "0.4.0": "0ba4afcdffdd1bd2c0ab7b2d61669d7a1f562f06",
    "0.5.0": "cd5ea5c6a51d34b36f302b8d573b915e9bb19a81",
    "0.6.0": "fd3a97e933834888a16f20fb6436d1dcd383760a",
    "0.7.0": "a9bf992e84bace61b0d842292c35a5d0b52544ab",
    "0.8.0": "9031fa9308c51ba9e78cad7cdfee2c5261fbeb01",
    "0.9.0": "76a202d5dab2a7e216d30704113db3ca703e999d",
}
"""Maps each version, oldest first, to its commit."""
PREVIOUS_VERSION: Final = list(RELEASES)[-1]
_ROOT: Final = Path(__file__).parents[2]
_PROGRAMS: Final = _ROOT / "tests/compat"


def list_versions(since: str) -> list[str]:
    """Return ``since`` and the later versions."""
    versions = list(RELEASES)
    return versions[versions.index(since) :]


def check_out(version: str, parent: Path, environment: Path) -> Path:
    """Return a release's checkout in ``parent``, whose ``.venv`` is ``environment``. Processes can share it."""
    folder = parent / f"release-{version}"
    with (parent / f"release-{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / ".venv").exists():
            _extract(RELEASES[version], folder)
            # The releases read their own version from the package's metadata.
            (metadata := folder / f"outbox_mail-{version}.dist-info").mkdir(exist_ok=True)
            (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: outbox-mail\nVersion: {version}\n")
            (folder / ".venv").symlink_to(environment)
    return folder


def _extract(commit: str, folder: Path) -> None:
    try:
        archive = subprocess.run(["git", "-C", _ROOT, "archive", commit], capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"{commit[:7]} is not in this checkout's history: a shallow clone, or no clone")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")


def get_python(checkout: Path) -> str:
    """Return the interpreter for a release's checkout, or for the working tree."""
    return sys.executable if checkout == _ROOT else str(checkout / ".venv/bin/python")


def _add_to_path(checkout: Path, environment: Mapping[str, str]) -> dict[str, str]:
    paths = filter(None, [str(checkout), environment.get("PYTHONPATH")])
    return {**environment, "PYTHONPATH": os.pathsep.join(paths)}


@contextmanager
def deploy_release(checkout: Path, beside: Deployment) -> Iterator[Deployment]:
    """Yield a deployment of a release, with the settings, database roles and servers of ``beside``."""
    (folder := beside.folder / checkout.name).mkdir(exist_ok=True)
    environment = _add_to_path(checkout, beside.environment)
    deployment = replace(
        beside, root=checkout, folder=folder, environment=environment, children=[], python=get_python(checkout)
    )
    try:
        yield deployment
    finally:
        deployment.end()


def read_manual(checkout: Path) -> str:
    """Return the README and all documentation pages as one string."""
    return "\n".join(page.read_text() for page in [checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))])


def run_script(name: str, checkout: Path, argument: Any) -> Any:
    """Run a script in ``tests/compat`` against the code in ``checkout``. Its input and output are JSON."""
    environ = {"PYTHONPATH": str(checkout), "OUTBOX_MAIL_DATABASE_URL": "postgresql://unused@127.0.0.1/unused"}
    result = subprocess.run(
        [get_python(checkout), _PROGRAMS / name],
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
    """A running ``release_shell.py``."""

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
def open_shell(checkout: Path, environment: Mapping[str, str]) -> Iterator[Shell]:
    """Start ``release_shell.py`` against the code in ``checkout``."""
    with subprocess.Popen(
        [get_python(checkout), _PROGRAMS / "release_shell.py"],
        cwd=checkout,
        env=_add_to_path(checkout, environment),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield Shell(process)
        finally:
            process.kill()
