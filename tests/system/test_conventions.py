"""The GitHub Actions workflows are valid, and the pre-commit hooks work."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
WORKFLOWS = ROOT / ".github/workflows"
ACTIONLINT = ROOT / ".state/actionlint/bin/actionlint"


@pytest.mark.skipif(not ACTIONLINT.exists(), reason="needs actionlint, which .ci/actionlint installs")
def test_workflows_pass_actionlint() -> None:
    result = subprocess.run([ACTIONLINT, *WORKFLOWS.iterdir()], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


def list_commands(workflow: Path) -> list[list[str]]:
    jobs = yaml.safe_load(workflow.read_text())["jobs"].values()
    return [step["run"].split() for job in jobs for step in job["steps"] if "run" in step]


def test_workflows_call_only_existing_make_targets() -> None:
    commands = [command for workflow in WORKFLOWS.iterdir() for command in list_commands(workflow)]
    called = {word for program, *words in commands if program == "make" for word in words if "=" not in word}
    [targets] = re.findall(r"^\.PHONY: (.+)$", (ROOT / "Makefile").read_text(), re.MULTILINE)

    assert "lint" in called
    assert called <= set(targets.split())


@pytest.mark.parametrize(("name", "command"), [("ci.yml", "bash .ci/run"), ("nightly.yml", "make release-check")])
def test_workflow_runs_its_checks(name: str, command: str) -> None:
    assert command.split() in list_commands(WORKFLOWS / name)


@pytest.mark.parametrize(
    ("source", "exit_code", "source_afterwards"),
    [
        pytest.param("SIZE = 1\n", 0, "SIZE = 1\n", id="clean"),
        pytest.param("SIZE=1\n", 1, "SIZE = 1\n", id="unformatted"),
        pytest.param("SIZE = undefined\n", 1, "SIZE = undefined\n", id="lint-error"),
    ],
)
def test_pre_commit_checks_staged_files(source: str, exit_code: int, source_afterwards: str, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    for name in (".pre-commit-config.yaml", "pyproject.toml"):
        shutil.copy(ROOT / name, repository)
    (repository / ".venv").symlink_to(sys.prefix)
    (repository / "module.py").write_text(source)
    subprocess.run(["git", "init", "--quiet"], cwd=repository, check=True)
    subprocess.run(["git", "add", ".pre-commit-config.yaml", "module.py"], cwd=repository, check=True)

    result = subprocess.run(
        [sys.executable, "-m", "pre_commit", "run"],
        cwd=repository,
        env=os.environ | {"PRE_COMMIT_HOME": str(tmp_path / "cache")},
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == exit_code, result.stdout + result.stderr
    assert (repository / "module.py").read_text() == source_afterwards
