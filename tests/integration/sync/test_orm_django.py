"""A Sync sees what Django saves. The cases run in a subprocess, because Django's settings are process-wide."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("deployment_kind", ["plain", "tenants"])
def test_django_cases(connection, database_url, deployment_kind):
    if deployment_kind == "tenants":
        pytest.importorskip("django_tenants")
    command = [sys.executable, "-W", "error::UserWarning", "-m", "tests.support.django_sync.cases"]

    result = subprocess.run(
        [*command, database_url, deployment_kind], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert result.returncode == 0, result.stderr
    assert "passed" in result.stdout
