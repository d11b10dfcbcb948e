"""Benchmark calculations and reporting. These tests run no benchmarks."""

import json
import math
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from benchmarks import __main__ as command
from benchmarks import backlogs, latency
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
        "limits": {},
        "targets": {"a": {"at_least": 20}, "b": {"at_most": 1.5}},
        "ok": True,
    }


def test_missed_goal_is_only_printed(capsys):
    assert report("n", {"a": 1}, {"a": AtLeast(20)}, as_json=False) == 0
    assert "goal >= 20: not met" in capsys.readouterr().out


@pytest.mark.parametrize(("slowest_seconds", "code"), [(2, 0), (2.001, 1)])
def test_promise_for_urgent_email_decides_the_exit_code(slowest_seconds, code):
    figures = latency.latency_ratios([1], [1], [1], [1], [0.1] * 499 + [slowest_seconds])

    assert report("latency", figures, latency.TARGETS, as_json=False, limits=latency.LIMITS) == code


@pytest.mark.parametrize(
    ("name", "function", "rates", "costs"),
    [
        ("send", "version_comparison.measure", ["vs_commit"], ["cpu_vs_commit"]),
        ("events", "version_comparison.measure", ["vs_commit"], ["cpu_vs_commit"]),
        ("enqueue", "enqueue.compare_with_commit", ["vs_commit", "many_vs_commit", "emit_vs_commit"], []),
        ("relay", "relay.compare_with_commit", ["vs_commit"], []),
        ("snapshot", "snapshot.compare_with_commit", ["last_tenth_vs_commit"], []),
        ("steady", "steady.compare_with_commit", [], ["steady_total_cpu", "limited_total_cpu"]),
        ("application", "application.measure_task_waits", [], ["task_wait_vs_commit"]),
        (
            "ceiling",
            "ceiling.compare_with_commit",
            [f"{load}_{size}_vs_commit" for load in ("batched", "single") for size in ("one", "many")],
            [f"{load}_{size}_cpu_vs_commit" for load in ("batched", "single") for size in ("one", "many")],
        ),
    ],
)
@pytest.mark.parametrize(
    ("losses", "code"),
    [([0.9, 0.1, 0], 0), ([-0.5, -0.5, -0.5], 0), ([0.101, -0.5, 0.101], 1), ([0, 0, math.nan], 1)],
    ids=["one_bad_run", "better", "two_bad_runs", "unmeasured"],
)
def test_comparison_fails_if_a_median_is_over_a_tenth_worse(name, function, rates, costs, losses, code, monkeypatch):
    for key in rates + costs:
        runs = [dict.fromkeys(rates + costs, 1) | {key: 1 - loss if key in rates else 1 + loss} for loss in losses]
        monkeypatch.setattr(f"benchmarks.{function}", Mock(side_effect=runs))

        assert command.main([name, "--against=main"]) == code, key


@pytest.mark.parametrize(
    ("current", "commit", "code"),
    [(0.4, 0.2, 0), (3, 0.2, 1), (3, 3, 0), (4, 3, 1), (1, math.nan, 0), (math.inf, 1, 1)],
)
def test_backlogs_compares_delays_beyond_the_goal(current, commit, code, monkeypatch):
    monkeypatch.setattr(backlogs, "prepare_versions", lambda _: nullcontext([Mock(), Mock()]))
    scenario = Mock(side_effect=[{"probe_seconds": current}, {"probe_seconds": commit}] * 3)
    monkeypatch.setitem(backlogs.SCENARIOS, "newsletter", scenario)

    assert backlogs.main(["--scenario=newsletter", "--deployment=run", "--against=main"]) == code


def test_shortened_run_does_not_report_success(capsys: pytest.CaptureFixture[str]) -> None:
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
