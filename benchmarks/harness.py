"""What all measurements have in common: their options, their targets, and how they say what came out."""

from __future__ import annotations

import argparse
import json
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class AtLeast:
    """A ratio that must not be smaller."""

    limit: float

    def met(self, ratio: float) -> bool:
        """Whether the ratio, as measured and not as rounded for print, is good enough."""
        return ratio >= self.limit

    def plain(self) -> dict[str, float]:
        """For JSON."""
        return {"at_least": self.limit}


@dataclass(frozen=True, slots=True)
class AtMost:
    """A ratio that must not be larger."""

    limit: float

    def met(self, ratio: float) -> bool:
        """Whether the ratio, as measured and not as rounded for print, is good enough."""
        return ratio <= self.limit

    def plain(self) -> dict[str, float]:
        """For JSON."""
        return {"at_most": self.limit}


Target = AtLeast | AtMost


def parser(name: str, description: str) -> argparse.ArgumentParser:
    """The options that every measurement has."""
    made = argparse.ArgumentParser(prog=f"python -m benchmarks {name}", description=description)
    made.add_argument("--json", action="store_true", help="one JSON object as the last line")
    return made


def pairwise(rounds: Sequence[tuple[float, float]]) -> float:
    """The median over the rounds of first / second in that round, so that a machine that drifts does not decide."""
    return statistics.median(first / second for first, second in rounds)


def report(
    name: str, ratios: Mapping[str, float], targets: Mapping[str, Target], *, as_json: bool, full_size: bool = True
) -> int:
    """Print each ratio against its target; 0 when all are met, 1 when one is missed, not measured or not a number.

    What can't be measured is not a number, and null in JSON. A run of less than the full size prints its ratios, but
    never meets a target.
    """
    ok = full_size
    for key, ratio in ratios.items():
        target = targets.get(key)
        if target is None:
            print(f"{key:<28}{ratio:>9.2f}  for information")
            continue
        sign = ">=" if isinstance(target, AtLeast) else "<="
        print(f"{key:<28}{ratio:>9.2f}  {sign} {target.limit:g}  {'ok' if target.met(ratio) else 'SHORT'}")
    ok = ok and all(key in ratios and target.met(ratios[key]) for key, target in targets.items())
    if not full_size:
        print("smaller than the target's size: for a quick look only")
    if as_json:
        plain = {key: target.plain() for key, target in targets.items()}
        rounded = {key: round(ratio, 3) if math.isfinite(ratio) else None for key, ratio in ratios.items()}
        print(json.dumps({"name": name, "ratios": rounded, "targets": plain, "ok": ok}))
    return 0 if ok else 1
