"""The command line of the soak test."""

import argparse
import gc
import json
import secrets
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.support.soak.cluster import Cluster
from tests.support.soak.faults.base import Fault, without_urgent_limit
from tests.support.soak.faults.catalog import FAULTS
from tests.support.soak.faults.processes import SLOW_CALLS_FAULT
from tests.support.soak.report import Report
from tests.support.soak.runner import run_soak


def main(arguments: list[str] | None = None) -> int:
    """Run the soak test. Return 0 if every check passed, otherwise 1."""
    parser = argparse.ArgumentParser(
        prog="make soak ARGS=…",
        description="Inject faults into real relays, workers, PostgreSQL, Redis and providers while emails and events "
        "flow, then compare the tables with what was received. Run this from a checkout.",
    )
    parser.add_argument("--seconds", type=float, default=600, help="how long to inject faults (default: 600)")
    parser.add_argument("--seed", type=int, help="seed for the order of faults (default: random, and printed)")
    parser.add_argument("--rate", type=float, default=20, help="emails enqueued per second (default: 20)")
    parser.add_argument(
        "--fault", action="append", metavar="TEXT", help="inject only faults whose name contains TEXT (repeatable)"
    )
    parser.add_argument("--single-provider", action="store_true", help="use SMTP only, without a providers file")
    parser.add_argument("--application", action="store_true", help="deliver in an application's prefork workers")
    parser.add_argument("--json", action="store_true", help="print the report as JSON on the last line")
    parser.add_argument("--table", type=Path, help="write the results as Markdown tables to this file")
    parser.add_argument("--keep", type=Path, help="keep data and logs in this folder, which must not exist")
    options = parser.parse_args(arguments)
    faults = [
        fault
        for fault in FAULTS
        if any(text in fault.name for text in options.fault or [""])
        and not (options.single_provider and fault.needs_api)
    ]
    if options.application:
        # These workers make no promise for urgent email, and each child calls one destination at a time.
        faults = list(without_urgent_limit(*(fault for fault in faults if fault.name != SLOW_CALLS_FAULT.name)))
    if not faults:
        parser.error("--fault matches no available fault. Pass part of a name, such as 'poison' or 'Redis'.")
    seed = secrets.randbelow(1_000_000) if options.seed is None else options.seed
    _log(f"seed {seed}")
    if options.keep:
        options.keep.mkdir(parents=True)
        report = _run(options.keep, seed, faults, options)
    else:
        with tempfile.TemporaryDirectory(prefix="outbox-mail-soak-") as folder:
            report = _run(Path(folder), seed, faults, options)
    if options.table:
        options.table.write_text(report.format_table() + "\n" + report.format_urgent_table(), "utf-8")
    for violation in report.violations:
        _log(f"VIOLATION {violation}")
    for detail in (*report.emails.details, *report.events.details, *report.accounts.details):
        _log(f"  {detail}")
    if options.json:
        sys.stdout.write(json.dumps(report.as_json()) + "\n")
    else:
        sys.stdout.write(report.format_text())
    return 0 if report.ok else 1


def _run(folder: Path, seed: int, faults: Sequence[Fault], options: argparse.Namespace) -> Report:
    with Cluster(
        Path.cwd(),
        folder,
        seed=seed,
        rate=options.rate,
        single_provider=options.single_provider,
        application=options.application,
    ) as cluster:
        return run_soak(cluster, faults, seed=seed, seconds=options.seconds, log=_log)


def _log(line: str) -> None:
    sys.stderr.write(line + "\n")


if __name__ == "__main__":
    # Scanning the imported modules would stop the fake servers for over 0.1 s at each full collection.
    gc.freeze()
    sys.exit(main())
