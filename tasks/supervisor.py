"""Supervises the worker processes that ``start.py`` forked, and replaces workers that are killed.

Usage: ``supervisor.py PID,... READ_FD WRITE_FD OPTION...``, with the PIDs ordered by worker number. The supervisor
is a separate program so that it does not keep the workers' modules in memory, which saves about 22 MB.
"""

import os
import signal
import sys
import time

_FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
HANDLED_SIGNALS = {
    signal.SIGCHLD,
    *(number for number in _FORWARDED_SIGNALS if signal.getsignal(number) != signal.SIG_IGN),
}
"""The signals that the supervisor handles. Signals that are already ignored, as under ``nohup``, are excluded.

``start.py`` blocks these signals so that none is lost while the supervisor is starting.
"""
_RESTART_DELAY_SECONDS = 1.0
"""The delay before replacing a worker, so that repeated kills (such as by the OOM killer) do not overload the host."""


def main() -> None:
    """Forward signals to the workers and replace killed workers, until all workers have exited."""
    pids, *rest = sys.argv[1:]
    running = {int(pid): str(number) for number, pid in enumerate(pids.split(","), 1)}
    code, stopping = 0, False
    # Without a handler, SIGCHLD is discarded if the parent process ignored it, and may be on macOS even by default.
    signal.signal(signal.SIGCHLD, lambda *_: None)

    def signal_workers(signum: int) -> None:
        for pid in running:
            os.kill(pid, signum)

    while running:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            signum = signal.sigwait(HANDLED_SIGNALS)
            if signum != signal.SIGCHLD:
                stopping = True
                # SIGHUP would make Celery restart.
                signal_workers(signal.SIGTERM if signum == signal.SIGHUP else signum)
            continue
        ended = running.pop(pid, None)
        # As PID 1 in a container, this process also reaps unrelated orphans.
        if ended is None or stopping:
            continue
        if os.WIFSIGNALED(status):
            time.sleep(_RESTART_DELAY_SECONDS)
            killed_by = f"--killed-by={os.WTERMSIG(status)}"
            command = [
                sys.executable,
                "-P",
                "-m",
                "outbox_mail.service.tasks.start",
                killed_by,
                "--replace",
                ended,
                *rest,
            ]
            running[os.posix_spawn(sys.executable, command, os.environ)] = ended
        else:
            code, stopping = os.waitstatus_to_exitcode(status), True
            signal_workers(signal.SIGTERM)
    sys.exit(code)


if __name__ == "__main__":
    main()
