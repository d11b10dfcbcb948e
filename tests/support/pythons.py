"""Finds the interpreters of the version matrices, which ``.ci/pythons`` installs."""

import shutil
import subprocess

import pytest

# Old releases of the dependencies have no builds for the newest Python.
OLDEST_PYTHON = "3.11"
NEWEST_PYTHON = "3.15"


def find_python(version: str) -> str:
    """Return the path of this version's interpreter, or skip the test if there is none."""
    python = shutil.which(f"python{version}")
    if not python or subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode:
        pytest.skip(f"Python {version} is not installed")
    return python
