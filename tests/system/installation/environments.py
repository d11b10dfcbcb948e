"""Creates temporary virtual environments for the installation tests."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
# uv is about ten times faster than pip. --system-certs makes it trust the same CAs as pip.
UV = [sys.executable, "-m", "uv", "--system-certs"]


def run_command(*command: str | Path, folder: Path, **environment: str) -> str:
    """Run a command, assert that it succeeds and return its output."""
    result = subprocess.run(
        command, cwd=folder, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-3000:]
    return result.stdout


def create_environment(folder: Path, *install_arguments: str | Path) -> Path:
    """Install packages into a new virtual environment in ``folder``, and return its ``bin`` directory."""
    programs = folder / "venv" / "bin"
    run_command(*UV, "venv", "--python", sys.executable, programs.parent, folder=folder)
    run_command(*UV, "pip", "install", "--python", programs / "python", *install_arguments, folder=folder)
    return programs


def list_packages(programs: Path) -> dict[str, str]:
    """Return the version of each package in the environment with this ``bin`` directory."""
    listing = run_command(*UV, "pip", "list", "--format=json", "--python", programs / "python", folder=programs)
    return {package["name"]: package["version"] for package in json.loads(listing)}
