"""CI fails if a server cannot be installed or its tests are skipped."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CI_FOLDER = Path(__file__).parents[2] / ".ci"
INSTALLERS = sorted({path.name for path in CI_FOLDER.iterdir() if path.is_file()} - {"run", "apt", "audit.py"})
SKIPPING_TESTS = """
import pytest

@pytest.mark.skipif(True, reason="no server")
def test_marker(): pass

def test_call(): pytest.skip("no server")

def test_expected(): pytest.skip("root may read everything")

@pytest.mark.xfail
def test_known_failure(): assert False
"""


@pytest.mark.parametrize("failing", [None, *INSTALLERS])
def test_failed_installer_fails_the_run(failing: str | None, tmp_path: Path) -> None:
    scripts = {f".ci/{name}": "echo no such package; exit 1" if name == failing else "" for name in INSTALLERS}
    for name, body in (scripts | {".venv/bin/python": "", "make": 'echo "$@"'}).items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{body}\n")
        path.chmod(0o755)
    script = shutil.copy(CI_FOLDER / "run", tmp_path / ".ci")

    result = subprocess.run(
        ["bash", script], env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}, capture_output=True, text=True, check=False
    )

    stages = re.findall(r"^([\w-]+) ARGS=--strict-skips", result.stdout, re.MULTILINE)
    if failing:
        assert result.returncode == 1
        assert stages == []
        assert "no such package" in result.stderr
    else:
        assert result.returncode == 0
        assert stages == ["test-all", "matrix", "test"]
        assert "no such package" not in result.stderr


@pytest.mark.parametrize(
    ("options", "status", "summary"),
    [([], 0, "4 skipped, 1 xfailed"), (["--strict-skips"], 1, "1 failed, 1 skipped, 1 xfailed, 2 errors")],
)
def test_unexpected_skips_fail_only_in_strict_mode(
    options: list[str], status: int, summary: str, root: Path, tmp_path: Path
) -> None:
    shutil.copy(root / "tests/skips.py", tmp_path / "conftest.py")
    (tmp_path / "test_functions.py").write_text(SKIPPING_TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_client')")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--continue-on-collection-errors", *options]

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.returncode == status
    assert summary in result.stdout
