"""Comparison of the working tree with another commit."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from benchmarks import __main__ as command
from benchmarks import contenders
from benchmarks.infrastructure import ROOT
from benchmarks.interleaved_runner import race, runner
from benchmarks.version_comparison import ComparisonError, Version, Workload, export_commit

RELEASE = "e6c9391a"


@pytest.mark.slow
def test_release_runs_its_own_code(tmp_path: Path) -> None:
    if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", RELEASE], capture_output=True, check=False).returncode:
        pytest.skip(f"{RELEASE} is not in this checkout's history")
    export_commit(RELEASE, tmp_path / "source")
    version = Version(RELEASE, tmp_path / "source", tmp_path / "imports.log")
    workload = Workload(contenders.service(), "enqueue_many", "email_messages", contenders.build_message_requests, 200)

    # Only one version runs, because a busy machine would keep the first suspended for longer than its timeouts.
    with runner(version.build_contender(workload), workload.count) as release:
        race([release])

        assert release.progress == 1
    version.check_imports()
    assert str(tmp_path / "source") in version.import_log.read_text()


def test_import_from_another_version_is_rejected(tmp_path: Path) -> None:
    log = tmp_path / "imports.log"
    log.write_text(f"outbox_mail {tmp_path}/outbox_mail/__init__.py\nrelay {ROOT}/relay/__init__.py\n")

    with pytest.raises(ComparisonError, match="imported relay from"):
        Version("commit", tmp_path, log).check_imports()


@pytest.mark.parametrize("name", ["send", "events"])
@pytest.mark.parametrize("commit", ["no-such-commit", ""])
def test_unknown_commit_is_a_usage_error(name: str, commit: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main([name, "--against", commit]) == 2
    assert f"{commit!r} is not a commit" in capsys.readouterr().err


@pytest.mark.parametrize("option", [["--against", "HEAD"], ["--against=HEAD"]])
def test_other_benchmarks_name_the_supported_ones(option: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["relay", *option]) == 2
    assert "events, send" in capsys.readouterr().err
