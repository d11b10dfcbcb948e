"""Comparison of the working tree with another commit."""

import math
import subprocess
from pathlib import Path

import pytest

from benchmarks import __main__ as command
from benchmarks import contenders
from benchmarks.enqueue import compare_with_commit
from benchmarks.infrastructure import ROOT
from benchmarks.interleaved_runner import race, runner
from benchmarks.version_comparison import Version, Workload, export_commit
from tests.support.releases import PREVIOUS_VERSION, RELEASES

pytestmark = pytest.mark.release

RELEASE = RELEASES[PREVIOUS_VERSION]


@pytest.mark.release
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


@pytest.mark.parametrize("name", ["send", "events", "enqueue", "ceiling", "snapshot", "application", "relay"])
@pytest.mark.parametrize("commit", ["no-such-commit", ""])
def test_unknown_commit_is_a_usage_error(name: str, commit: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main([name, "--against", commit]) == 2
    assert f"{commit!r} is not a commit" in capsys.readouterr().err


@pytest.mark.release
def test_enqueue_is_compared_with_a_release() -> None:
    if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", RELEASE], capture_output=True, check=False).returncode:
        pytest.skip(f"{RELEASE} is not in this checkout's history")

    ratios = compare_with_commit(RELEASE, turns=2, count=300, rounds=2)

    assert ratios.keys() == {"vs_commit", "many_vs_commit", "emit_vs_commit"}
    assert all(map(math.isfinite, ratios.values()))
