"""``python -m examples.demo``: see ``--help``, and ``docs/architecture/overview.md#the-demo``."""

import json
import signal
import sys
import threading
import time
from types import FrameType

import psycopg
from rich.console import Console

from examples.demo.options import Options, parse
from examples.demo.run import Run
from examples.demo.services import AlreadyRunningError, DemoServices
from examples.demo.supervisor import NotReadyError
from examples.demo.terminal_view import print_outcome
from outbox_mail.errors import EmbeddedServerError


def main() -> int:
    """Run the demo and return its exit code.

    The code is 0 if all checks passed, 1 if any failed, 2 if the demo could not start, or 130 if it was interrupted
    before it could check any email.
    """
    options = parse(sys.argv[1:])
    interrupted = threading.Event()

    def stop(signum: int, frame: FrameType | None) -> None:  # noqa: ARG001 - signal handler signature
        # Let a second signal terminate the demo immediately. Child processes exit with their parent.
        signal.signal(signum, signal.SIG_DFL)
        interrupted.set()

    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)
    try:
        return _run_demo(options, interrupted)
    except (AlreadyRunningError, NotReadyError, EmbeddedServerError) as error:
        print(error, file=sys.stderr)
        return 2
    except psycopg.OperationalError as error:
        print(f"PostgreSQL is down ({error}). See server.log in {options.folder / 'postgres'}", file=sys.stderr)
        return 1


def _run_demo(options: Options, interrupted: threading.Event) -> int:
    started_at = time.monotonic()
    servers = "PostgreSQL, Redis" if options.broker else "PostgreSQL"
    print(f"Starting {servers} and the other services. Logs: {options.folder / 'logs'}", file=sys.stderr)
    with DemoServices(options.folder, broker=options.broker) as services:
        run = Run(options, services, interrupted)
        run.watch()
        outcome = run.check_results()
    if outcome.ok and not (outcome.sent or outcome.failed):
        print("Interrupted before any email was finished. Nothing was checked.", file=sys.stderr)
        return 128 + signal.SIGINT
    seconds = time.monotonic() - started_at
    print_outcome(Console(stderr=options.json), outcome, seconds)
    if options.json:
        print(json.dumps(outcome.as_json() | {"orders": run.scenario.orders, "seconds": round(seconds, 1)}), flush=True)
    return 0 if outcome.ok else 1


sys.exit(main())
