"""Runs generated scenarios until a time limit, and prints each failure as a short scenario."""

import argparse
import logging
import random
import sys
import time
from collections import Counter
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.migrate import migrate
from tests.support.search_path import TEST_SEARCH_PATH
from tests.system.simulation.invariants import find_violations, measure_urgent_delays
from tests.system.simulation.scenarios import generate_scenario
from tests.system.simulation.shrinking import explain_failure
from tests.system.simulation.system import Simulator


def main():
    parser = argparse.ArgumentParser(prog="make simulate", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600, help="how long to run; 0 runs one scenario")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument("--no-shrink", action="store_true", help="print only the seed and the violation")
    options = parser.parse_args()
    logging.disable(logging.ERROR)
    totals, delays, stop_at = Counter(), [], time.monotonic() + options.seconds
    with (
        TemporaryDirectory() as data,
        TemporaryDirectory() as folder,
        PostgresServer(Path(data), settings={"fsync": "off"} | TEST_SEARCH_PATH) as server,
    ):
        migrate(server.url)
        simulator = Simulator(server.url, Path(folder))
        for seed in count(options.seed):
            run = simulator.run(scenario := generate_scenario(seed))
            violations = find_violations(run)
            totals.update(scenarios=1, messages=len(run.rows), calls=len(run.calls), failed=int(bool(violations)))
            delays += measure_urgent_delays(run)
            for check, violation in violations.items():
                brief = f"{check.__name__}: {violation}"
                text = brief if options.no_shrink else explain_failure(simulator, scenario, check)
                print(f"Seed {seed}, {text}", flush=True)
            if time.monotonic() > stop_at:
                break
    print(f"From seed {options.seed}:", ", ".join(f"{number} {name}" for name, number in totals.items()))
    print_longest_delay("Urgent emails", [delay for delay in delays if not delay.was_lost])
    print_longest_delay("Urgent emails whose id a failing worker took", [delay for delay in delays if delay.was_lost])
    return bool(totals["failed"])


def print_longest_delay(label, delays):
    longest_seconds = max([0, *(delay.seconds - delay.slot_seconds for delay in delays)])
    print(f"{label}: {len(delays)}, with a longest delay of {longest_seconds:.1f} s apart from waiting for a slot")


if __name__ == "__main__":
    sys.exit(main())
