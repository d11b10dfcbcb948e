"""Run pytest while the package sees the standard library of another system: ``simulation.py PLATFORM ARGUMENT...``.

Dependencies and the kernel remain those of Linux, so this finds missing APIs but not differences in their behaviour.
"""

import builtins
import os
import re
import socket
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

LINUX_ONLY = r"pidfd_.*|memfd_.*|sched_.*|epoll|eventfd|pipe2|fdatasync|O_PATH|O_TMPFILE|TCP_USER_TIMEOUT|sigtimedwait"
MISSING_NAMES = {
    "darwin": rf"{LINUX_ONLY}|TCP_KEEPIDLE",
    "win32": rf"{LINUX_ONLY}|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK)|.*fork|f?chown|[gs]ete?(uid|gid|sid|pgid)|killpg"
    r"|nice|uname|pread|pwrite|poll|POLL.*|AF_UNIX|MSG_DONTWAIT|pthread_.*|sigwait|alarm|.etitimer|tzset"
    r"|SIG(ALRM|CHLD|CONT|HUP|KILL|PIPE|QUIT|STOP|USR.)",
}


def reject_descriptors(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(path: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(path, int) or any(name.endswith(("dir_fd", "effective_ids")) for name in options):
            raise NotImplementedError(function.__name__)
        if function is os.open and os.path.isdir(path):  # noqa: PTH112
            raise PermissionError(path)
        return function(path, *arguments, **options)

    return call


def simulate(platform: str) -> None:
    class Sys:
        def __getattr__(self, name: str) -> Any:
            return platform if name == "platform" else getattr(sys, name)

    modules: dict[str, Any] = {"sys": Sys()}
    for module in ("os", "select", "signal", "socket", "time"):
        members = vars(__import__(module)).items()
        present = {name: value for name, value in members if not re.fullmatch(MISSING_NAMES[platform], name)}
        modules[module] = SimpleNamespace(**present)
    if platform == "darwin":
        modules["socket"].TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    else:
        for name in ("access", "mkdir", "open", "rename", "scandir", "stat", "unlink"):
            setattr(modules["os"], name, reject_descriptors(getattr(os, name)))
    real_import = builtins.__import__

    def import_module(name: str, *arguments: Any, **options: Any) -> Any:
        if sys._getframe(1).f_globals.get("__name__", "").startswith("outbox_mail"):
            if platform == "win32" and name in {"fcntl", "grp", "pwd", "resource", "termios"}:
                raise ModuleNotFoundError(name, name=name)
            if name in modules:
                return modules[name]
        return real_import(name, *arguments, **options)

    builtins.__import__ = import_module


if __name__ == "__main__":
    simulate(sys.argv[1])
    sys.exit(pytest.main(sys.argv[2:]))
