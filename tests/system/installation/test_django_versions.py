"""The Django tests pass on the long-term support releases and on the newest release."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

# Each test installs packages and runs a whole suite, which the limit for one test does not allow for.
pytestmark = [pytest.mark.matrix, pytest.mark.timeout(900), pytest.mark.usefixtures("public_authorities")]

UV = [sys.executable, "-m", "uv", "--system-certs", "--quiet"]
TEST_DEPENDENCIES = [
    "pytest",
    "pytest-timeout",
    "hypothesis",
    "psycopg2-binary",
    "sqlalchemy[asyncio]",
    "aiosmtpd",
    "asyncpg",
]


def run_django_tests(python: str | Path, root: Path, **variables: str) -> str:
    """Run the Django tests with the given interpreter, and return the version of Django that it imports."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | variables
    # Without cached bytecode, each subprocess would compile Django again.
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    options = ["-q", "--tb=short", "--strict-skips", "-p", "no:cacheprovider"]
    folders = ["tests/integration/django", "tests/system/django"]
    subprocess.run([python, "-m", "pytest", *folders, *options], cwd=root, env=environ, check=True)
    return subprocess.check_output([python, "-c", "import django; print(django.__version__)"], env=environ, text=True)


def test_newest_release(root: Path, tmp_path: Path) -> None:
    interpreter = shutil.which("python3.14")
    if not interpreter or subprocess.run([interpreter, "-c", ""], capture_output=True, check=False).returncode:
        pytest.skip("Python 3.14 is not installed")
    python = tmp_path / "bin/python"
    packages = ["--editable", f"{root}[service,django,embedded,encryption,http]", "django>=6.1", *TEST_DEPENDENCIES]
    subprocess.run([*UV, "venv", "--python", interpreter, tmp_path], check=True)
    subprocess.run([*UV, "pip", "install", "--python", python, *packages], check=True)

    run_django_tests(python, root)


@pytest.mark.parametrize("version", ["4.2", "5.2"])
def test_long_term_support_release(version: str, root: Path, tmp_path: Path) -> None:
    install = [*UV, "pip", "install", "--python", sys.executable, "--target", tmp_path]
    subprocess.run([*install, f"django=={version}.*"], check=True)

    assert run_django_tests(sys.executable, root, PYTHONPATH=str(tmp_path)).startswith(version)
