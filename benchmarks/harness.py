"""Options, targets and reporting shared by all benchmarks."""

from __future__ import annotations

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
    name: str, ratios: Mapping[str, float], targets: Mapping[str, Target], *, as_json: bool, full_size: bool = True
) -> int:
    """Print each ratio with its target. Return 0 if all targets are met, otherwise 1.

    A ratio that cannot be measured is NaN (null in JSON) and misses its target. A run below full size prints its
    ratios but always fails.
    """
    ok = full_size
    width = max([28, *map(len, ratios)])
    for key, ratio in ratios.items():
        target = targets.get(key)
        if target is None:
            print(f"{key:<{width}}{ratio:>9.2f}  for information")
            continue
        sign = ">=" if isinstance(target, AtLeast) else "<="
        print(f"{key:<{width}}{ratio:>9.2f}  {sign} {target.limit:g}  {'ok' if target.met(ratio) else 'SHORT'}")
    ok = ok and all(key in ratios and target.met(ratios[key]) for key, target in targets.items())
    if not full_size:
        print("smaller than the target's size: for a quick look only")
    if as_json:
        plain = {key: target.plain() for key, target in targets.items()}
        rounded = {key: round(ratio, 3) if math.isfinite(ratio) else None for key, ratio in ratios.items()}
        print(json.dumps({"name": name, "ratios": rounded, "targets": plain, "ok": ok}))
    return 0 if ok else 1
