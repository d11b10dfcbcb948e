"""The demo's command-line options."""

import pytest

from examples.demo.options import parse


@pytest.mark.parametrize(
    "wrong",
    [["--exit"], ["--orders", "0"], ["--kill", "postgres"], ["--kill", "broker", "--no-broker"], ["--rate", "0"]],
)
def test_invalid_options_are_rejected(capsys: pytest.CaptureFixture[str], wrong: list[str]) -> None:
    with pytest.raises(SystemExit) as refused:
        parse(wrong)

    assert refused.value.code == 2
    assert "error:" in capsys.readouterr().err
