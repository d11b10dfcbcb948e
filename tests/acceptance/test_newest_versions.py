"""The first tier passes on the newest Python and dependencies, which ``requirements/dev.txt`` holds back elsewhere."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.acceptance.environments import ROOT, create_environment, run_command


@pytest.mark.matrix
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("public_authorities")
def test_first_tier_passes_with_newest_versions(tmp_path: Path) -> None:
    python = shutil.which("python3.14")
    if not python or subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode:
        pytest.skip("Python 3.14 is not installed")
    programs = create_environment(tmp_path, f"--editable={ROOT}[dev]", python=python)
    options = [
        "--numprocesses=2",
        "--dist=loadfile",
        "--quiet",
        "--tb=short",
        "--strict-skips",
        "-p",
        "no:cacheprovider",
    ]

    run_command(programs / "python", "-m", "pytest", *options, folder=ROOT)
