"""``python -m relay``: run the relay, publish once, or ask whether it is healthy."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Final

import psycopg

from outbox_mail.errors import MigrationError, OutboxMailError
from outbox_mail.operations.schema.version_check import find_schema_problem, require_schema, wait_for_schema
from outbox_mail.operations.status.processes import list_processes
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats.per_minute import MinuteCounts, MinuteWriter
from outbox_mail.settings import Settings, load_settings
from outbox_mail.telemetry.setup import connecting, observe

from .broker import BrokerError, redacted
from .database import relay_sessions
from .loop import Relay
from .wiring import compose

LEAVE_SECONDS: Final = 8
"""How long a relay that was told to stop may take to finish its round, whatever hangs."""

_log = logging.getLogger("relay")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run; the exit code is 0 when all went well, 1 when not, 2 for a wrong call or configuration."""
    parser = argparse.ArgumentParser(
        prog="python -m relay",
        description="Publish the ids of due messages to the broker. Settings are read from OUTBOX_MAIL_* variables.",
        epilog="SIGTERM and SIGINT finish the round under way and leave.",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--once", action="store_true", help="publish what is due, then leave")
    mode.add_argument(
        "--health", action="store_true", help="exit 0 if the relays of this machine make progress, 1 if not"
    )
    chosen = parser.parse_args(arguments)
    try:
        settings = load_settings()
        if chosen.health:
            return _health(settings)
        signals = Signals()
        relay = compose(settings, signals)
        observe(settings, signals, port=settings.relay_metrics_port, table=True)
        signals.subscribe(counts := MinuteCounts())
        minutes = MinuteWriter(counts, connecting(settings.database_url.get_secret_value()))
    except OutboxMailError as error:
        print(f"relay: {error}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 2
    minutes.start()
    code = _run(relay, settings, signals, once=chosen.once)
    minutes.leave()
    return code


def _run(relay: Relay, settings: Settings, signals: Signals, *, once: bool) -> int:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _stopper(relay))
    # What was loaded until now is never garbage: looking through it would take as long as publishing hundreds of ids.
    gc.freeze()
    _log.info("relay_started", extra={"pid": os.getpid()})
    try:
        if once:
            require_schema(settings, process="relay")
            published = relay.run_once()
            print(f"relay: {published} published")  # noqa: T201 - the command's answer
        elif wait_for_schema(settings, signals, process="relay", wait=relay.wait):
            relay.run()
    except (BrokerError, MigrationError, psycopg.Error) as error:
        print(f"relay: {redacted(error)}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 1
    _log.info("relay_stopped", extra={"pid": os.getpid()})
    return 0


def _stopper(relay: Relay) -> Callable[[int, FrameType | None], None]:
    def stop(_number: int, _frame: FrameType | None) -> None:
        relay.stop()
        if signal.getitimer(signal.ITIMER_REAL)[0] == 0:
            # A round that hangs in a dead connection is cut off: the database rolls it back, and it is published again.
            signal.signal(signal.SIGALRM, _cut_off)
            signal.setitimer(signal.ITIMER_REAL, LEAVE_SECONDS)

    return stop


def _cut_off(_number: int, _frame: FrameType | None) -> None:
    _log.warning("relay_cut_off", extra={"pid": os.getpid(), "after_seconds": LEAVE_SECONDS})
    os._exit(0)


def _health(settings: Settings) -> int:
    """0 if every relay that runs on this machine, and at least one, made progress lately.

    An idle relay does: each look at the table that found nothing counts. One whose loop hangs falls silent. Relays of
    this machine that were killed are left out. Waiting for a broker that is down is healthy too: another start would
    not mend it; ``outbox-mail doctor`` and the metrics tell.
    """
    host = socket.gethostname()
    try:
        with relay_sessions(settings).open() as connection:
            if problem := find_schema_problem(connection):
                print(problem, file=sys.stderr)  # noqa: T201 - the command's output
                return 1
            here = [each for each in list_processes(connection) if each.kind == "relay" and each.host == host]
    except psycopg.Error as error:
        print(f"the database can't be asked: {redacted(error)}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 1
    # Containers on the host's network have relays of one number. One that was killed must not speak for them.
    latest = {relay.pid: relay for relay in sorted(here, key=lambda each: -each.idle_seconds)}
    running = [relay for relay in latest.values() if _runs(relay.pid)]
    hung = [relay for relay in running if relay.idle_seconds > settings.health_stale_seconds]
    lines = [f"{each.name}: {each.doing}, last progress {each.idle_seconds:.1f} s ago" for each in hung or running]
    healthy = bool(running) and not hung
    print("; ".join(lines) or f"no relay runs on {host}", file=sys.stdout if healthy else sys.stderr)
    return 0 if healthy else 1


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        # Another user's process is there, too.
        return isinstance(error, PermissionError)
    return True


if __name__ == "__main__":
    sys.exit(main())
