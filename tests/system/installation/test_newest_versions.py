"""The product works with the newest dependencies, which ``requirements/dev.txt`` holds back in the other tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.installation.environments import ROOT, create_environment, run_command

TESTS = [
    "tests/integration/broker",
    "tests/integration/destinations",
    "tests/integration/outbox",
    "tests/integration/providers",
    "tests/integration/end_to_end",
    "tests/integration/enqueue",
    "tests/integration/migration",
    "tests/unit",
]


@pytest.mark.matrix
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("public_authorities")
def test_product_works_with_newest_versions(tmp_path: Path) -> None:
    programs = create_environment(tmp_path, f"--editable={ROOT}[dev]")

    run_command(programs / "python", "-m", "pytest", "--quiet", "--tb=short", "--strict-skips", *TESTS, folder=ROOT)
