"""Options, floors, goals and reporting shared by all benchmarks."""

from __future__ import annotations

import argparse
import json
import math
import statistics
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

FLOORS_PATH: Final = Path(__file__).with_name("floors.toml")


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
_BOUNDS: Final[Mapping[str, type[Target]]] = {"at_least": AtLeast, "at_most": AtMost}


def build_parser(name: str, description: str) -> argparse.ArgumentParser:
    """Create an argument parser with the common options."""
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks {name}", description=description)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on the last line")
    return parser


def compute_median_ratio(rounds: Sequence[tuple[float, float]]) -> float:
    """Return the median of the per-round ratios, which cancels drift in the machine's speed."""
    return statistics.median(first / second for first, second in rounds)


def load_floors(name: str) -> dict[str, Target]:
    """Return the floors of a benchmark's figures."""
    table = tomllib.loads(FLOORS_PATH.read_text()).get(name, {})
    return {key: _BOUNDS[kind](limit) for key, bound in table.items() for kind, limit in bound.items()}


def report(
    name: str, ratios: Mapping[str, float], targets: Mapping[str, Target], *, as_json: bool, full_size: bool = True
) -> int:
    """Print each figure with its floor and its goal. Return 1 if a figure is worse than its floor, otherwise 0.

    ``targets`` has the goals. A goal is also the floor of a figure that ``floors.toml`` does not list. A figure that
    could not be measured is not finite (null in JSON). That is the only way for a run below full size to fail.
    """
    floors = {**targets, **{key: floor for key, floor in load_floors(name).items() if key in ratios}}
    figures = {**ratios, **{key: math.nan for key in floors if key not in ratios}}
    unmeasured = [key for key in floors if not math.isfinite(figures[key])]
    if not full_size:
        floors = {}
    width = max([28, *map(len, figures)])
    for key, figure in figures.items():
        print(f"{key:<{width}}{figure:>9.2f}  {_describe_result(figure, floors.get(key), targets.get(key))}")
    ok = not unmeasured and all(floor.met(figures[key]) for key, floor in floors.items())
    if unmeasured:
        print(f"These figures could not be measured: {', '.join(unmeasured)}")
    if not full_size:
        print("This run was shortened, so it was not checked for regressions.")
    if as_json:
        result = {
            "name": name,
            "ratios": {key: round(figure, 3) if math.isfinite(figure) else None for key, figure in figures.items()},
            "floors": {key: floor.plain() for key, floor in floors.items()},
            "targets": {key: target.plain() for key, target in targets.items()},
            "ok": None if ok and not full_size else ok,
        }
        print(json.dumps(result))
    return 0 if ok else 1


def _describe_result(figure: float, floor: Target | None, goal: Target | None) -> str:
    parts = []
    if floor:
        parts.append(f"floor {floor}: {'ok' if floor.met(figure) else 'REGRESSION'}")
    if goal:
        parts.append(f"goal {goal}: {'met' if goal.met(figure) else 'not met'}")
    return "; ".join(parts) or "for information"
