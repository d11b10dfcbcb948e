"""The demo on another PostgreSQL, such as Debian's with JIT, against the same on the embedded one, by turns."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from benchmarks.harness import AtMost, Target, pairwise, parser, report
from benchmarks.infrastructure import ROOT
from outbox_mail.embedded.binaries import POSTGRES_OVERRIDE, find_postgres

TARGETS: Final[Mapping[str, Target]] = {"demo_vs_embedded": AtMost(1.5)}
ORDERS: Final = 100
ROUNDS: Final = 3
_DEADLINE_SECONDS: Final = 300


def demo(orders: int, programs: str | None) -> float:
    """Seconds of one run from an empty folder, on the PostgreSQL whose programs are in ``programs``."""
    environment = {name: value for name, value in os.environ.items() if name != POSTGRES_OVERRIDE}
    if programs is not None:
        environment[POSTGRES_OVERRIDE] = programs
    with tempfile.TemporaryDirectory(prefix="outbox-bench-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        options = ["--folder", name, "--orders", str(orders), "--exit", "--deadline", str(_DEADLINE_SECONDS), "--json"]
        done = subprocess.run(
            [sys.executable, "-m", "examples.demo", *options],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode != 0:
        raise RuntimeError(f"the demo failed: {done.stderr[-2000:]}")
    return float(json.loads(done.stdout.splitlines()[-1])["seconds"])


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when the target is met, 2 when no other server is named."""
    options = parser("servers", f"The demo on the PostgreSQL that {POSTGRES_OVERRIDE} names, against the embedded one.")
    options.add_argument(
        "--orders", type=int, default=ORDERS, help="of each run; the target counts at the default only"
    )
    options.add_argument("--rounds", type=int, default=ROUNDS, help="runs of each; likewise")
    chosen = options.parse_args(arguments)
    programs = os.environ.get(POSTGRES_OVERRIDE)
    if not programs:
        print(
            f"Name the other server's folder of programs: {POSTGRES_OVERRIDE}=/usr/lib/postgresql/15/bin",
            file=sys.stderr,
        )
        return 2
    majors = find_postgres().major, find_postgres({}).major
    rounds: list[tuple[float, float]] = []
    for number in range(chosen.rounds):
        # Whoever comes second finds warm caches.
        order = (programs, None) if number % 2 else (None, programs)
        seconds = {which: demo(chosen.orders, which) for which in order}
        rounds.append((seconds[programs], seconds[None]))
        print(f"PostgreSQL {majors[0]}: {rounds[-1][0]:.1f} s, embedded {majors[1]}: {rounds[-1][1]:.1f} s", flush=True)
    full_size = chosen.orders >= ORDERS and chosen.rounds >= ROUNDS
    return report("servers", {"demo_vs_embedded": pairwise(rounds)}, TARGETS, as_json=chosen.json, full_size=full_size)


if __name__ == "__main__":
    sys.exit(main())
