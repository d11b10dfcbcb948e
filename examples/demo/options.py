"""The demo's command line."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

KILLABLE: Final = ("relay", "worker", "broker")
STANDALONE: Final = "run"
"""The name of the single delivery process that is used with ``--no-broker``."""


@dataclass(frozen=True)
class Options:
    """Parsed command-line options. If ``orders`` is None, the demo runs until Ctrl-C."""

    orders: int | None
    exit: bool
    json: bool
    broker: bool
    kill: tuple[str, ...]
    orders_per_second: float
    deadline_seconds: float
    folder: Path


def parse(arguments: Sequence[str]) -> Options:
    """Parse the command line. Exit with status 2 if it is invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.demo",
        description="Run the whole system locally, with an example shop that sends emails and events.",
    )
    parser.add_argument("--orders", type=int, metavar="N", help="place N orders (default: continue until Ctrl-C)")
    parser.add_argument(
        "--exit",
        action="store_true",
        help="exit when every email and event is SENT or FAILED, with status 1 if a check fails",
    )
    parser.add_argument("--json", action="store_true", help="print the outcome as one JSON object on the last line")
    parser.add_argument(
        "--no-broker", action="store_true", help="deliver with a single `outbox-mail run` process, without Celery"
    )
    parser.add_argument(
        "--kill",
        action="append",
        choices=(*KILLABLE, STANDALONE),
        default=[],
        help="kill this process once during the run with SIGKILL (repeatable)",
    )
    parser.add_argument("--rate", type=float, metavar="R", help="orders per second (default: 2, or 25 with --exit)")
    parser.add_argument(
        "--deadline", type=float, default=120, metavar="S", help="timeout in seconds for --exit (default: 120)"
    )
    parser.add_argument(
        "--folder", type=Path, default=Path(".state/demo"), help="directory for data and logs (default: .state/demo)"
    )
    parsed = parser.parse_args(arguments)
    if parsed.exit and parsed.orders is None:
        parser.error("--exit requires --orders N")
    if parsed.orders is not None and parsed.orders < 1:
        parser.error("--orders must be 1 or more")
    if invalid := [name for name in parsed.kill if (name == STANDALONE) is not parsed.no_broker]:
        choices = STANDALONE if parsed.no_broker else ", ".join(KILLABLE)
        parser.error(f"--kill {invalid[0]}: no such process in this mode. Choose from: {choices}")
    rate = parsed.rate if parsed.rate is not None else (25.0 if parsed.exit else 2.0)
    if not 0 < rate <= 1000:
        parser.error("--rate must be above 0 and at most 1000")
    return Options(
        orders=parsed.orders,
        exit=parsed.exit,
        json=parsed.json,
        broker=not parsed.no_broker,
        kill=tuple(dict.fromkeys(parsed.kill)),
        orders_per_second=rate,
        deadline_seconds=parsed.deadline,
        folder=parsed.folder.resolve(),
    )
