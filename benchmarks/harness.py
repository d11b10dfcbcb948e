"""Options, goals, limits and reporting shared by all benchmarks."""

import argparse
import json
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class AtLeast:
    """A lower bound for a ratio."""

    limit: float

    def met(self, ratio: float) -> bool:
        """Return whether the unrounded ratio meets the target."""
        return ratio >= self.limit

    def plain(self) -> dict[str, float]:
        """Return the target as a JSON-serialisable dict."""
        return {"at_least": self.limit}

    def __str__(self) -> str:
        """Return the bound as it is printed."""
        return f">= {self.limit:g}"


@dataclass(frozen=True, slots=True)
class AtMost:
    """An upper bound for a ratio."""

    limit: float

    def met(self, ratio: float) -> bool:
        """Return whether the unrounded ratio meets the target."""
        return ratio <= self.limit

    def plain(self) -> dict[str, float]:
        """Return the target as a JSON-serialisable dict."""
        return {"at_most": self.limit}

    def __str__(self) -> str:
        """Return the bound as it is printed."""
        return f"<= {self.limit:g}"


Target = AtLeast | AtMost


def build_parser(name: str, description: str) -> argparse.ArgumentParser:
    """Create an argument parser with the common options."""
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks {name}", description=description)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on the last line")
    return parser


def compute_median_ratio(rounds: Sequence[tuple[float, float]]) -> float:
    """Return the median of the per-round ratios, which cancels drift in the machine's speed."""
    return statistics.median(first / second for first, second in rounds)


def report(
    name: str,
    ratios: Mapping[str, float],
    targets: Mapping[str, Target],
    *,
    as_json: bool,
    full_size: bool = True,
    limits: Mapping[str, Target] | None = None,
) -> int:
    """Print each figure with its limit and its goal. Return 1 if a figure breaks its limit, otherwise 0.

    ``targets`` has the goals, which depend on the machine and are only printed. A figure with a goal or a limit also
    fails if it could not be measured. It is then missing or not finite (null in JSON).
    """
    limits = limits or {}
    required = {**targets, **limits}
    figures = {**ratios, **{key: math.nan for key in required if key not in ratios}}
    unmeasured = [key for key in required if not math.isfinite(figures[key])]
    width = max([28, *map(len, figures)])
    for key, figure in figures.items():
        print(f"{key:<{width}}{figure:>9.2f}  {_describe_result(figure, limits.get(key), targets.get(key))}")
    ok = not unmeasured and all(limit.met(figures[key]) for key, limit in limits.items())
    if unmeasured:
        print(f"These figures could not be measured: {', '.join(unmeasured)}")
    if not full_size:
        print("This run was shortened, so its figures are only a rough guide.")
    if as_json:
        result = {
            "name": name,
            "ratios": {key: round(figure, 3) if math.isfinite(figure) else None for key, figure in figures.items()},
            "limits": {key: limit.plain() for key, limit in limits.items()},
            "targets": {key: target.plain() for key, target in targets.items()},
            "ok": None if ok and not full_size else ok,
        }
        print(json.dumps(result))
    return 0 if ok else 1


def _describe_result(figure: float, limit: Target | None, goal: Target | None) -> str:
    parts = []
    if limit:
        parts.append(f"limit {limit}: {'ok' if limit.met(figure) else 'FAILED'}")
    if goal:
        parts.append(f"goal {goal}: {'met' if goal.met(figure) else 'not met'}")
    return "; ".join(parts) or "for information"
