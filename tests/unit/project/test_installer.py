"""The Makefile installs the pinned packages with uv, and with pip if uv fails."""

import os
import shutil
import subprocess

import pytest

INSTALLER = """#!/bin/sh
call="{name} $*"
echo "$call" >>calls
case $call in $FAILING) exit 1 ;; esac
"""


@pytest.fixture
def install(root, tmp_path):
    """Run make with fake installers, whose calls fail if they match a shell pattern."""
    shutil.copy(root / "Makefile", tmp_path)
    shutil.copy(root / "pyproject.toml", tmp_path)
    shutil.copytree(root / "requirements", tmp_path / "requirements")
    programs = tmp_path / ".venv/bin"
    programs.mkdir(parents=True)
    for program, name in {"python": "pip", "uv": "uv"}.items():
        (programs / program).write_text(INSTALLER.format(name=name))
        (programs / program).chmod(0o755)

    def run(failing):
        result = subprocess.run(
            ["make", ".venv/.installed-dev", "PYTHON=unused"],
            cwd=tmp_path,
            env={"PATH": os.environ["PATH"], "FAILING": failing},
            capture_output=True,
            check=False,
        )
        return result.returncode, [call for call in (tmp_path / "calls").read_text().splitlines() if "install" in call]

    return run


@pytest.mark.parametrize(
    ("failing", "installer"),
    [("nothing", "uv"), ("pip * uv", "pip"), ("uv *", "pip"), ("uv *--editable *", "pip")],
    ids=["uv works", "the index lacks uv", "uv reaches no index", "uv cannot install a package"],
)
def test_pinned_packages_are_installed(install, failing, installer):
    status, calls = install(failing)

    assert status == 0
    assert calls[-1].startswith(installer)
    assert calls[-1].endswith("--editable .[dev]")
    assert all("--constraint requirements/dev.txt" in call for call in calls)


def test_installation_fails_if_both_installers_fail(install, tmp_path):
    status, _ = install("*--editable *")

    assert status != 0
    assert not (tmp_path / ".venv/.installed-dev").exists()
