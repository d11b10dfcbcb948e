"""The ``outbox-mail worker`` command, which starts one or more Celery worker processes.

If ``OUTBOX_MAIL_WORKER_PROCESSES`` is greater than 1, the workers are forked and the parent process becomes their
supervisor (see ``supervisor.py``). An additional worker is reserved for high-priority messages, so that they do not
compete with a backlog for the GIL.
"""

import argparse
import gc
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import click
from celery import signals as celery_signals

from outbox_mail.config.celery_variables import hide_ignored_variables
from outbox_mail.constants import EVENT_QUEUES, QUEUES, Priority
from outbox_mail.telemetry.logs import configure_logging

from . import app, celery_compat, process
from .command_line import create_node_name
from .supervisor import HANDLED_SIGNALS
from .worker_group import WorkerGroup, create_state_file

_log = logging.getLogger(__name__)

_SUPERVISOR: Final = Path(__file__).with_name("supervisor.py")
_SINGLE_WORKER_OPTIONS: Final = {
    "detach": "--detach requires a single worker process. Set OUTBOX_MAIL_WORKER_PROCESSES=1 or omit --detach",
    "beat": "--beat requires a single worker process. Run 'outbox-mail beat' separately",
}
_NICENESS: Final = 10
"""The ``nice`` value of regular workers.

On a busy host, the worker for high-priority messages gets nine times as much CPU time as a regular worker.
"""


def main() -> None:
    """Start the workers, passing the command-line arguments on to ``celery worker``.

    The internal ``--replace``, ``--killed-by`` and ``--state-fd`` options are not passed on. The supervisor uses
    them to restart a killed worker.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--replace", type=int, nargs=3)
    # A separate option, because a supervisor started before an upgrade does not pass it.
    parser.add_argument("--killed-by", type=int)
    parser.add_argument("--state-fd", type=int)
    internal, options = parser.parse_known_args()
    context = _parse_options(options)
    settings = process.get_settings()
    if settings.worker_processes == 1:
        if context.params["detach"]:
            # Check now, while errors can still be printed to the terminal.
            process.check_configuration(detached=True)
            _restart_in_background(context, options)
        # Celery uses sys.argv to restart the worker on SIGHUP.
        sys.argv = ["-P", "-m", "outbox_mail.service.tasks.start", *options]
        _run_worker(context)
    _run_worker_group(context, internal, options)


def _run_worker_group(context: click.Context, internal: argparse.Namespace, options: Sequence[str]) -> NoReturn:
    """Fork the workers and become their supervisor, or run the one worker that the supervisor is replacing."""
    settings = process.get_settings()
    signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED_SIGNALS)
    configure_logging(settings.log_level, settings.log_format)
    _preload_before_fork()
    # The last worker handles urgent messages, unless the operator selected queues explicitly.
    has_urgent_worker = not (context.params["queues"] or context.params["exclude_queues"])
    count = settings.worker_processes + has_urgent_worker
    if internal.replace:
        replaced, *pipe_fds = internal.replace
    else:
        replaced = None
        pipe_fds = list(os.pipe())
    if settings.worker_metrics_port and not replaced:
        internal.state_fd = create_state_file(count)
        options = [f"--state-fd={internal.state_fd}", *options]
    process.worker_group = WorkerGroup(count, internal.state_fd)

    def run_child_worker(number: int) -> NoReturn:
        _set_up_child_process(*pipe_fds)
        process.worker_number = number
        name, _, host = context.params["hostname"].partition("@")
        context.params["hostname"] = f"{name}{number}@{host}"
        if has_urgent_worker and number == count:
            urgent = (QUEUES[Priority.HIGH], EVENT_QUEUES[Priority.HIGH])
            context.params["queues"] = [queue for queue in urgent if queue in app.amqp.queues]
        elif has_urgent_worker:
            process.has_urgent_sibling = True
            os.nice(_NICENESS)
        if settings.worker_cpu_affinity and number <= settings.worker_processes:
            _pin_to_cpu(number, settings.worker_processes)
        _run_worker(context)

    if replaced:
        _log.warning("worker_replaced", extra={"worker": replaced, "signal": internal.killed_by})
        run_child_worker(replaced)
    pids = []
    for number in range(1, count + 1):
        pid = os.fork()
        if pid == 0:
            run_child_worker(number)
        pids.append(pid)
    _become_supervisor(pids, pipe_fds, options)


def _become_supervisor(pids: Sequence[int], pipe_fds: Sequence[int], options: Sequence[str]) -> NoReturn:
    for end in pipe_fds:
        os.set_inheritable(end, True)
    command = [sys.executable, "-I", "-S", str(_SUPERVISOR), ",".join(map(str, pids)), *map(str, pipe_fds), *options]
    os.execv(sys.executable, command)  # noqa: S606 - deliberately without a shell


@hide_ignored_variables()
def _parse_options(options: Sequence[str]) -> click.Context:
    """Parse and validate the ``celery worker`` options."""
    context = celery_compat.parse_worker_options(app, [f"--hostname={create_node_name()}", *options])
    problem = celery_compat.find_pool_problem(context.params["pool"], context.params)
    if problem:
        raise click.UsageError(problem, context)
    for name, advice in _SINGLE_WORKER_OPTIONS.items():
        if context.params[name] and process.get_settings().worker_processes > 1:
            raise click.UsageError(advice, context)
    if (
        context.params["detach"]
        and celery_compat.parse_worker_options(app, _remove_detach_option(options)).params["detach"]
    ):
        # The detached process would keep detaching forever.
        raise click.UsageError(
            "-D cannot be combined with other short options. Pass --detach as a separate argument",
            context,
        )
    for name in ("queues", "exclude_queues"):
        unknown = set(context.params[name] or ()) - set(app.amqp.queues)
        if unknown:
            known = ", ".join(sorted(app.amqp.queues))
            raise click.UsageError(f"Unknown queue {min(unknown)!r}. Use one of {known}", context)
    return context


def _restart_in_background(context: click.Context, options: Sequence[str]) -> NoReturn:
    """Run this program again as a background process, and exit.

    Celery's built-in handling of ``--detach`` is bypassed because the resulting worker could not restart on SIGHUP.
    """
    names = ("logfile", "pidfile", "uid", "gid", "umask", "executable", "hostname")
    # The names of the log and PID files may contain the default name, which a new process would choose again.
    hostname = f"--hostname={context.params['hostname']}"
    sys.exit(
        celery_compat.detach(
            sys.executable,
            ["-P", "-m", "outbox_mail.service.tasks.start", hostname, *_remove_detach_option(options)],
            app=app,
            **{name: context.params[name] for name in names},
        )
    )


def _remove_detach_option(options: Sequence[str]) -> list[str]:
    """Return the options without ``--detach``, for the background process."""
    return [option for option in options if option not in {"-D", "--detach"}]


def _preload_before_fork() -> None:
    app.loader.import_default_modules()
    process.check_configuration()
    celery_compat.preload_worker_modules()
    # Memory pages stay shared after the fork as long as the garbage collector does not touch them.
    gc.collect()
    gc.freeze()


def _set_up_child_process(read_fd: int, write_fd: int) -> None:
    os.close(write_fd)
    # Only the parent should receive Ctrl-C, which it forwards. Celery treats a second one as a forced shutdown.
    os.setpgid(0, 0)
    # On SIGHUP, Celery would restart all workers as children of this one.
    celery_signals.worker_ready.connect(lambda **_: signal.signal(signal.SIGHUP, signal.SIG_IGN), weak=False)

    def stop_when_parent_exits() -> None:
        # Returns when the parent exits and its end of the pipe closes.
        os.read(read_fd, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=stop_when_parent_exits, name="parent", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED_SIGNALS)


def _pin_to_cpu(number: int, processes: int) -> None:
    """Keep this worker's threads on one CPU, if there is exactly one worker process per available CPU.

    The GIL lets only one of the threads run at a time, and passing it between CPUs is slow. With any other number of
    processes, pinning could leave one CPU idle while another is overloaded.
    """
    if sys.platform == "linux":
        cpus = sorted(os.sched_getaffinity(0))
        if len(cpus) == processes:
            # A sandbox may forbid the call, which only costs speed.
            with suppress(OSError):
                os.sched_setaffinity(0, {cpus[number - 1]})


def _run_worker(context: click.Context) -> NoReturn:
    with context:
        celery_compat.worker.invoke(context)
    sys.exit()


if __name__ == "__main__":
    # Let click report usage errors and set the exit code.
    click.Command("worker", callback=main).main([])
