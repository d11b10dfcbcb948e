"""Benchmark calculations and reporting. These tests run no benchmarks."""

from __future__ import annotations

import json
import math
import tomllib

import pytest

from benchmarks import __main__ as command
from benchmarks import harness
from benchmarks.commits import SECONDS, compute_rate
from benchmarks.enqueue import added_ratios
from benchmarks.harness import AtLeast, AtMost, compute_median_ratio, report
from benchmarks.isolation import most_in_a_second


def last_line(capsys: pytest.CaptureFixture[str]) -> dict[str, object]:
    found: dict[str, object] = json.loads(capsys.readouterr().out.splitlines()[-1])
    return found


def test_ratio_is_the_median_of_the_rounds_and_not_the_ratio_of_medians() -> None:
    assert compute_median_ratio([(10, 1), (40, 20), (300, 100)]) == 3


def test_met_targets_exit_zero_and_print_json(capsys: pytest.CaptureFixture[str]) -> None:
    code = report("n", {"a": 20.0, "b": 1.5}, {"a": AtLeast(20), "b": AtMost(1.5)}, as_json=True)
    assert code == 0
    assert last_line(capsys) == {
        "name": "n",
        "ratios": {"a": 20.0, "b": 1.5},
        "floors": {"a": {"at_least": 20}, "b": {"at_most": 1.5}},
        "targets": {"a": {"at_least": 20}, "b": {"at_most": 1.5}},
        "ok": True,
    }


@pytest.mark.parametrize(
    "ratios",
    [{"a": 19.9999, "b": 1.0}, {"a": 21.0, "b": 1.5001}, {"a": 21.0}, {"a": math.nan, "b": 1.0}],
    ids=["too slow", "too dear, though it rounds to the limit", "not measured", "not a number"],
)
def test_goal_is_the_floor_of_a_figure_without_one(
    ratios: dict[str, float], capsys: pytest.CaptureFixture[str]
) -> None:
    assert report("n", ratios, {"a": AtLeast(20), "b": AtMost(1.5)}, as_json=True) == 1
    assert last_line(capsys)["ok"] is False


@pytest.mark.parametrize(
    ("figure", "code", "verdict"),
    [
        (20, 0, "floor >= 10: ok; goal >= 20: met"),
        (10, 0, "floor >= 10: ok; goal >= 20: not met"),
        (9.999, 1, "floor >= 10: REGRESSION; goal >= 20: not met"),
    ],
)
def test_floor_decides_the_exit_code(figure, code, verdict, tmp_path, monkeypatch, capsys):
    floors = tmp_path / "floors.toml"
    floors.write_text("[n]\na.at_least = 10\nnot_selected.at_most = 1")
    monkeypatch.setattr(harness, "FLOORS_PATH", floors)

    assert report("n", {"a": figure}, {"a": AtLeast(20)}, as_json=False) == code
    assert verdict in capsys.readouterr().out


def test_floors_file_names_only_benchmarks():
    names = tomllib.loads(harness.FLOORS_PATH.read_text())

    assert set(names) <= set(command.NAMES)
    assert all(harness.load_floors(name) for name in names)


def test_shortened_run_is_not_judged(capsys: pytest.CaptureFixture[str]) -> None:
    assert report("n", {"a": 1.0}, {"a": AtLeast(20)}, as_json=True, full_size=False) == 0
    assert last_line(capsys)["ok"] is None


@pytest.mark.parametrize("full_size", [True, False])
@pytest.mark.parametrize("figures", [{}, {"a": math.nan}, {"a": math.inf}])
def test_unmeasured_figure_fails_at_any_size(figures, full_size, capsys):
    assert report("n", figures, {"a": AtLeast(20)}, as_json=True, full_size=full_size) == 1
    assert last_line(capsys)["ok"] is False


def test_enqueue_overhead_excludes_bare_transaction() -> None:
    awake = {"bare": 2.0, "sql": 3.0, "core": 4.0, "enqueue": 4.0}
    asleep = {"bare": 2.0, "sql": 3.0, "core": 4.0, "enqueue": 4.5}
    assert added_ratios(awake, asleep) == {
        "added_vs_insert": 2.0,
        "added_asleep_vs_insert": 2.5,
        "added_vs_core_insert": 1.0,
    }


def test_difference_within_the_noise_gives_no_ratio() -> None:
    noisy = {"bare": 2.0, "sql": 2.01, "core": 1.9, "enqueue": 3.0}
    assert all(math.isnan(ratio) for ratio in added_ratios(noisy, noisy).values())


@pytest.mark.parametrize("name", command.NAMES)
def test_every_benchmark_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        command.main([name, "--help"])
    assert left.value.code == 0
    assert "--json" in capsys.readouterr().out


def test_unknown_benchmark_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["sned"]) == 2
    assert "relay" in capsys.readouterr().err


def test_peak_rate_uses_sliding_window() -> None:
    assert most_in_a_second([3.0, 0.6, 0.9, 1.1, 1.4]) == 4


def test_rate_of_single_commits_runs_from_the_start_of_the_loop_to_the_last_email() -> None:
    assert compute_rate(100.0, [101.5, 102.0, 101.0]) == 1.5


def test_rate_of_single_commits_ignores_emails_after_the_time_limit() -> None:
    assert compute_rate(100.0, [102.0, 101.0 + SECONDS]) == 0.5
