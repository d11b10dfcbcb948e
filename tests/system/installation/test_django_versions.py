"""The Django tests pass on the long-term support releases and on the newest release."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.pythons import NEWEST_PYTHON, OLDEST_PYTHON, find_python
from tests.system.installation.environments import create_environment

# Each test installs packages and runs a whole suite, which the limit for one test does not allow for.
pytestmark = [pytest.mark.matrix, pytest.mark.timeout(900), pytest.mark.usefixtures("public_authorities")]

TEST_DEPENDENCIES = [
    "pytest",
    "pytest-timeout",
    "hypothesis",
    "psycopg2-binary",
    "sqlalchemy[asyncio]",
    "aiosmtpd",
    "asyncpg",
]


@pytest.mark.parametrize(
    ("requirement", "python_version"),
    [("django==4.2.*", OLDEST_PYTHON), ("django==5.2.*", OLDEST_PYTHON), ("django>=6.1", NEWEST_PYTHON)],
)
def test_django_release(requirement: str, python_version: str, root: Path, tmp_path: Path) -> None:
    packages = ["--editable", f"{root}[service,django,embedded,encryption,http]", requirement, *TEST_DEPENDENCIES]
    programs = create_environment(tmp_path, *packages, python=find_python(python_version))
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    # Without cached bytecode, each subprocess would compile Django again.
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    options = ["-q", "--tb=short", "--strict-skips", "-p", "no:cacheprovider"]
    folders = ["tests/integration/django", "tests/system/django"]

    subprocess.run([programs / "python", "-m", "pytest", *folders, *options], cwd=root, env=environ, check=True)
