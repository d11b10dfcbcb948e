"""CI fails if a server cannot be installed or its tests are skipped."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.releases import PREVIOUS_VERSION

CI_FOLDER = Path(__file__).parents[3] / ".ci"
OTHER_FILES = {"apt", "audit.py", "common", "release-check", "run"}
INSTALLERS = sorted({path.name for path in CI_FOLDER.iterdir() if path.is_file()} - OTHER_FILES)
SKIPPING_TESTS = """
import pytest

@pytest.mark.skipif(True, reason="no server")
def test_marker(): pass

def test_call(): pytest.skip("no server")

def test_expected(): pytest.skip("only root can become another user")

@pytest.mark.xfail
def test_known_failure(): assert False
"""


def run_script(
    name: str, folder: Path, failing: str | None = None, failure: str = "echo no such package; exit 1"
) -> subprocess.CompletedProcess[str]:
    """Run a script of ``.ci`` with stand-ins for make and the installers. One target or installer may fail."""
    scripts = {f".ci/{each}": failure if each == failing else "" for each in INSTALLERS}
    make = f'echo "$@"; test "$1" != "{failing}"'
    for file, body in (scripts | {".venv/bin/python": "", "make": make}).items():
        path = folder / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{body}\n")
        path.chmod(0o755)
    shutil.copy(CI_FOLDER / "common", folder / ".ci")
    script = shutil.copy(CI_FOLDER / name, folder / ".ci")
    return subprocess.run(
        ["bash", script], env={"PATH": f"{folder}:{os.environ['PATH']}"}, capture_output=True, text=True, check=False
    )


def list_test_targets(result: subprocess.CompletedProcess[str]) -> list[str]:
    return re.findall(r"^([\w-]+) ARGS=--strict-skips", result.stdout, re.MULTILINE)


@pytest.mark.parametrize(
    ("script", "targets"),
    [("run", ["test", "slow", "alone", "test"]), ("release-check", ["nightly", "alone", "matrix", "test"])],
)
def test_script_runs_its_tests_with_strict_skips(script: str, targets: list[str], tmp_path: Path) -> None:
    result = run_script(script, tmp_path)

    assert result.returncode == 0
    assert list_test_targets(result) == targets


def test_release_check_compares_with_the_last_release(root: Path, tmp_path: Path) -> None:
    [commit] = re.findall(rf"\| {re.escape(PREVIOUS_VERSION)} \(`(\w+)`\)", (root / "CONTRIBUTING.md").read_text())

    result = run_script("release-check", tmp_path)

    benchmarks = re.findall(r"^bench ARGS=(.*)", result.stdout, re.MULTILINE)
    assert benchmarks == [f"{name} --against {commit}" for name in ("send", "events", "enqueue")]


def test_failed_benchmark_fails_the_release_check(tmp_path: Path) -> None:
    assert run_script("release-check", tmp_path, "bench").returncode == 1


@pytest.mark.parametrize("failing", INSTALLERS)
def test_failed_installer_fails_the_run(failing: str, tmp_path: Path) -> None:
    result = run_script("run", tmp_path, failing)

    assert result.returncode == 1
    assert {"slow", "nightly", "matrix"}.isdisjoint(list_test_targets(result))
    assert result.stdout.endswith(f"no such package\n.ci/{failing} failed.\n")


def test_installer_that_fails_once_is_tried_again(tmp_path: Path) -> None:
    result = run_script("run", tmp_path, "actionlint", failure="test -e tried || { touch tried; exit 1; }")

    assert (tmp_path / "tried").exists()
    assert result.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "status", "summary"),
    [([], 0, "4 skipped, 1 xfailed"), (["--strict-skips"], 1, "1 failed, 1 skipped, 1 xfailed, 2 errors")],
)
def test_unexpected_skips_fail_only_in_strict_mode(
    options: list[str], status: int, summary: str, root: Path, tmp_path: Path
) -> None:
    shutil.copy(root / "tests/support/skips.py", tmp_path / "conftest.py")
    (tmp_path / "test_functions.py").write_text(SKIPPING_TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_client')")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--continue-on-collection-errors", *options]

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.returncode == status
    assert summary in result.stdout
