"""Python programs that start in a tenth of their time: forked off by a process that has loaded what they load.

``main`` runs in that process. Its standard input is a socket, by which it is told what to start. Its children are given
to who asked: they see their own arguments, environment, folder and files, and differ from what ``python`` starts by
nothing but what was loaded already.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Any, Final

# Not ``tasks``, which reads its settings as it is loaded.
_LOADED: Final = (
    "alembic.command",
    "celery.app.amqp",
    "celery.app.log",
    "celery.apps.worker",
    "celery.backends.base",
    "celery.bin.worker",
    "celery.concurrency.prefork",
    "celery.concurrency.thread",
    "celery.events.receiver",
    "celery.fixups.django",
    "celery.schedules",
    "celery.worker.autoscale",
    "celery.worker.components",
    "celery.worker.consumer",
    "celery.worker.loops",
    "celery.worker.strategy",
    "email_validator",
    "encodings.idna",
    "kombu.matcher",
    "kombu.transport.redis",
    "outbox_mail.cli.app",
    "outbox_mail.cli.main",
    "outbox_mail.runtime.wiring",
    "outbox_mail.mail.providers.startup_check",
    "outbox_mail.mail.providers.console",
    "outbox_mail.telemetry.setup",
    "outbox_mail.operations.messages.sent_content",
    "outbox_mail.operations.doctor.runner",
    "outbox_mail.operations.privacy.erasure",
    "outbox_mail.operations.privacy.erase_events",
    "outbox_mail.operations.privacy.leftover_files",
    "outbox_mail.operations.suggestions",
    "outbox_mail.operations.status.overview",
    "outbox_mail.operations.messages.timeline",
    "outbox_mail.operations.templates.lint",
    "outbox_mail.operations.messages.canary",
    "outbox_mail.operations.health",
    "outbox_mail.outbox.heartbeat",
    "outbox_mail.runtime.periodic_jobs",
    "prometheus_client.multiprocess",
    "relay.__main__",
    "rich.console",
    "rich.table",
    "typer._adapters",
    "wsgiref.simple_server",
)
_CHECKOUT: Final = Path(__file__).parents[2]
_PROGRAM: Final = f"from {__name__} import main; main()"
_MOST_BYTES: Final = 1_000_000
# Constants of the Linux kernel's user interface: prctl(2).
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def python(
    *arguments: str, files: Sequence[IO[bytes]], environ: Mapping[str, str], folder: Path
) -> subprocess.Popen[bytes]:
    """Start ``python arguments``, of which the first is ``-m`` or a script.

    ``files`` are its standard input, output and error. If forked it dies with this process.
    """
    if can_fork(environ):
        return _Forked(arguments, files, environ, folder)
    stdin, stdout, stderr = files
    return subprocess.Popen(  # noqa: S603 - a test's own program
        [sys.executable, *arguments], stdin=stdin, stdout=stdout, stderr=stderr, env=environ, cwd=folder
    )


def can_fork(environ: Mapping[str, str]) -> bool:
    """Whether ``python`` forks here: what is read once, at the start, can't be changed later, as where modules are."""
    return sys.platform == "linux" and _read_once(environ) == _read_once(os.environ)


def _read_once(environ: Mapping[str, str]) -> dict[str, str]:
    """By Python and by prometheus_client."""
    return {name: value for name, value in environ.items() if name.startswith(("PYTHON", "PROMETHEUS"))}


class _Forked(subprocess.Popen[bytes]):
    _lock = threading.Lock()
    _forker: socket.socket | None = None

    def __init__(
        self, arguments: Sequence[str], files: Sequence[IO[bytes]], environ: Mapping[str, str], folder: Path
    ) -> None:
        self._asked = json.dumps([arguments, dict(environ), str(folder)]).encode()
        self._files = [file.fileno() for file in files]
        super().__init__([sys.executable, *arguments])

    def _execute_child(self, *_: Any) -> None:
        """By this Popen makes the process that it then looks after."""
        with self._lock:
            forker = _Forked._forker = self._forker or _start_forker()
            _prctl(_PR_SET_CHILD_SUBREAPER, 1)
            try:
                socket.send_fds(forker, [self._asked], self._files)
                self.pid = int(forker.recv(100))
            finally:
                _prctl(_PR_SET_CHILD_SUBREAPER, 0)
        self._child_created = True


def _start_forker() -> socket.socket:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        # It ends when our socket does.
        process = subprocess.Popen([sys.executable, "-c", _PROGRAM], stdin=theirs.fileno(), cwd=_CHECKOUT)  # noqa: S603
    # Nobody waits for it, and Popen would complain.
    process.returncode = 0
    return ours


def main() -> None:
    """Fork until nobody asks any more; in the child, become what was asked for."""
    code: list[int] = []
    # Called last, since registered first.
    atexit.register(_leave, code)
    gc.disable()
    for module in _LOADED:
        import_module(module)
    # What the collector does not touch stays shared.
    gc.freeze()
    gc.enable()
    if (asked := _await_request()) is None:
        return
    (first, *others), environ, folder = json.loads(asked)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    try:
        if first == "-m":
            sys.argv, sys.path[0] = others, folder
            # As -m itself does. What is public puts sys.argv back, which Celery reads when it starts a worker anew.
            runpy._run_module_as_main(others[0])  # type: ignore[attr-defined]  # noqa: SLF001
        else:
            sys.argv, sys.path[0] = [first, *others], str(Path(first).parent)
            runpy.run_path(first, run_name="__main__")
    except SystemExit as end:
        # Python prints a text.
        code.append(end.code & 0xFF if isinstance(end.code, int) else int(end.code is not None))
        raise
    code.append(0)


def _await_request() -> bytes | None:
    """In each child what it is asked for; in the process itself None, when nobody asks any more."""
    asker = os.getppid()
    with socket.socket(fileno=os.dup(0)) as server:
        while True:
            asked, files, _, _ = socket.recv_fds(server, _MOST_BYTES, 3)
            if not asked:
                return None
            between = os.fork()
            if not between:
                if os.fork():
                    # By its end the child is left to who asked.
                    os._exit(0)
                break
            os.waitpid(between, 0)
            for file in files:
                os.close(file)
        while os.getppid() != asker:
            time.sleep(0.001)
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os.setsid()
        for number, (file, name) in enumerate(zip(files, ("stdin", "stdout", "stderr"), strict=True)):
            os.dup2(file, number)
            os.close(file)
            # What this number stood for may have been another kind of file.
            old = getattr(sys, name)
            new = open(number, old.mode, 1, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
            setattr(sys, name, new)
            setattr(sys, f"__{name}__", new)
        server.send(str(os.getpid()).encode())
    return asked


def _leave(code: Sequence[int]) -> None:
    """Have the kernel take the memory: to take all modules apart takes Python longer than most programs last."""
    if code:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(code[0])


def _prctl(option: int, value: int) -> None:
    ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
