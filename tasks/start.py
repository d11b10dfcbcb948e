"""``outbox-mail worker``: as many workers as ``OUTBOX_MAIL_WORKER_PROCESSES`` says, which share the memory of what was
loaded before they parted.

Beside several one has nothing but urgent mail: in a worker whose threads send a backlog it would want the interpreter
as all of them do. Here the system decides, and the others let it go first.

The process that forks them becomes ``supervisor``, which passes on what it is told. One that is killed is replaced; one
that leaves by itself, as with settings that can't work, ends all. When their parent is killed they leave. One alone is
this process itself.
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

import click
from celery import signals as celery_signals

from outbox_mail.constants import EVENT_QUEUES, QUEUES, Priority
from outbox_mail.telemetry.logs import configure_logging

from . import app, celery_compat, process
from .supervisor import HEARD

_log = logging.getLogger(__name__)

_WATCH: Final = Path(__file__).with_name("supervisor.py")
_ALONE: Final = {
    "detach": "--detach is for one worker alone: set OUTBOX_MAIL_WORKER_PROCESSES=1, or leave it out",
    "beat": "--beat is for one worker alone: start 'outbox-mail beat' beside these",
}
_NICENESS: Final = 10
"""Of those with a backlog: urgent mail gets nine times their share of a processor that both want."""


def main() -> None:
    """Start them; the arguments are Celery's, but for what ``supervisor`` adds when it has one replaced."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--replace", type=int, nargs=3)
    # Apart, since a ``supervisor`` that runs since before an upgrade does not say it.
    parser.add_argument("--killed-by", type=int)
    own, options = parser.parse_known_args()
    context = _parsed(options)
    settings = process.settings()
    if settings.worker_processes == 1:
        if context.params["detach"]:
            # Later it could tell nobody.
            process.check(detached=True)
            _detach(context, options)
        # By these Celery starts a worker anew at a SIGHUP.
        sys.argv = ["-P", "-m", "outbox_mail.service.tasks.start", *options]
        _work(context)
    signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
    configure_logging(settings.log_level, settings.log_format)
    _load()
    # Who chooses queues says with it who takes urgent mail; else the last one does.
    shared_out = not (context.params["queues"] or context.params["exclude_queues"])
    count = settings.worker_processes + shared_out
    replaced, *life = own.replace or (None, *os.pipe())

    def work(number: int) -> NoReturn:
        _part_from_parent(*life)
        process.number = number
        name, _, host = context.params["hostname"].partition("@")
        context.params["hostname"] = f"{name}{number}@{host}"
        if shared_out and number == count:
            urgent = (QUEUES[Priority.HIGH], EVENT_QUEUES[Priority.HIGH])
            context.params["queues"] = [queue for queue in urgent if queue in app.amqp.queues]
        elif shared_out:
            os.nice(_NICENESS)
        _work(context)

    if replaced:
        _log.warning("worker_replaced", extra={"worker": replaced, "signal": own.killed_by})
        work(replaced)
    pids = [os.fork() or work(number) for number in range(1, count + 1)]
    for end in life:
        os.set_inheritable(end, True)
    watch = [sys.executable, "-I", "-S", str(_WATCH), ",".join(map(str, pids)), *map(str, life), *options]
    os.execv(sys.executable, watch)  # noqa: S606 - no shell is wanted


def _parsed(options: Sequence[str]) -> click.Context:
    """``celery worker`` with these options and those in ``CELERY_WORKER_…``, checked."""
    context = celery_compat.read_options(app, options)
    if problem := celery_compat.find_pool_problem(context.params["pool"], context.params):
        raise click.UsageError(problem, context)
    for name, advice in _ALONE.items():
        if context.params[name] and process.settings().worker_processes > 1:
            raise click.UsageError(advice, context)
    if context.params["detach"] and celery_compat.read_options(app, _attached(options)).params["detach"]:
        # The detached one would detach again, without end.
        raise click.UsageError("Write --detach by itself, and not in CELERY_WORKER_DETACH", context)
    for name in ("queues", "exclude_queues"):
        if unknown := set(context.params[name] or ()) - set(app.amqp.queues):
            known = ", ".join(sorted(app.amqp.queues))
            raise click.UsageError(f"There is no queue {min(unknown)!r}. Use one of {known}", context)
    return context


def _detach(context: click.Context, options: Sequence[str]) -> NoReturn:
    """As Celery does, but with this program in the background: Celery's own could not start anew at a SIGHUP."""
    names = ("logfile", "pidfile", "uid", "gid", "umask", "executable", "hostname")
    sys.exit(
        celery_compat.detach(
            sys.executable,
            ["-P", "-m", "outbox_mail.service.tasks.start", *_attached(options)],
            app=app,
            **{name: context.params[name] for name in names},
        )
    )


def _attached(options: Sequence[str]) -> list[str]:
    """The options for the worker that is left when this one has detached."""
    return [option for option in options if option not in {"-D", "--detach"}]


def _load() -> None:
    app.loader.import_default_modules()
    process.check()
    celery_compat.load()
    # What the collector does not touch stays shared.
    gc.collect()
    gc.freeze()


def _part_from_parent(watched: int, theirs: int) -> None:
    os.close(theirs)
    # A terminal's Ctrl-C is for the parent, which passes it on: Celery takes a second one for impatience.
    os.setpgid(0, 0)
    # Celery would start all of them anew, as children of this one.
    celery_signals.worker_ready.connect(lambda **_: signal.signal(signal.SIGHUP, signal.SIG_IGN), weak=False)

    def watch() -> None:
        # Comes to an end when nobody is left who could write.
        os.read(watched, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="parent", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)


def _work(context: click.Context) -> NoReturn:
    with context:
        celery_compat.worker.invoke(context)
    sys.exit()


if __name__ == "__main__":
    # So that click tells what is wrong with an option, and how the process ends.
    click.Command("worker", callback=main).main([])
