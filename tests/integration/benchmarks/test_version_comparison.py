"""The checks that guard a comparison of the working tree with another commit."""

from pathlib import Path

import pytest

from benchmarks import __main__ as command
from benchmarks.infrastructure import ROOT
from benchmarks.version_comparison import ComparisonError, Version


def test_import_from_another_version_is_rejected(tmp_path: Path) -> None:
    log = tmp_path / "imports.log"
    log.write_text(f"outbox_mail {tmp_path}/outbox_mail/__init__.py\nrelay {ROOT}/relay/__init__.py\n")

    with pytest.raises(ComparisonError, match="imported relay from"):
        Version("commit", tmp_path, log).check_imports()


@pytest.mark.parametrize("option", [["--against", "HEAD"], ["--against=HEAD"]])
def test_other_benchmarks_name_the_supported_ones(option: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["compose", *option]) == 2
    assert "events, relay, send" in capsys.readouterr().err
