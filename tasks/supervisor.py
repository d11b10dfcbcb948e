"""Waits for workers that ``start`` forked, and has one that was killed replaced.

``supervisor.py PID,… END END OPTION…``: the workers from the first on, their pipe, and their options. A program of its
own: one that kept what ``start`` has loaded would take 22 MB more beside three workers of 45 MB each.
"""

import os
import signal
import sys
import time

_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
HEARD = {signal.SIGCHLD, *(number for number in _PASSED_ON if signal.getsignal(number) != signal.SIG_IGN)}
"""What it waits for; ``start`` has it blocked, so that nothing is lost on the way. nohup has one ignored."""
_PAUSE_SECONDS = 1.0
"""A worker that is killed again and again, by a lack of memory say, must not take the machine with it."""


def main() -> None:
    """Until all have left."""
    pids, *rest = sys.argv[1:]
    running = {int(pid): str(number) for number, pid in enumerate(pids.split(","), 1)}
    code, leaving = 0, False
    # Whoever started this may have it ignored, and then nobody hears of a child's end.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def tell(told: int) -> None:
        for pid in running:
            os.kill(pid, told)

    while running:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            if (told := signal.sigwait(HEARD)) != signal.SIGCHLD:
                leaving = True
                # Celery would begin anew at a SIGHUP.
                tell(signal.SIGTERM if told == signal.SIGHUP else told)
            continue
        ended = running.pop(pid, None)
        # The first process of a container is given the orphans of all others: what became of them is nobody's concern.
        if ended is None or leaving:
            continue
        if os.WIFSIGNALED(status):
            time.sleep(_PAUSE_SECONDS)
            killed_by = f"--killed-by={os.WTERMSIG(status)}"
            again = [
                sys.executable,
                "-P",
                "-m",
                "outbox_mail.service.tasks.start",
                killed_by,
                "--replace",
                ended,
                *rest,
            ]
            running[os.posix_spawn(sys.executable, again, os.environ)] = ended
        else:
            code, leaving = os.waitstatus_to_exitcode(status), True
            tell(signal.SIGTERM)
    sys.exit(code)


if __name__ == "__main__":
    main()
