"""Handle standard streams that are closed or redirected to a full disk."""

import errno
import io
import os
import sys


def describe_stdout_problem() -> str | None:
    """Return the reason why standard output is not writable, or None if it is writable."""
    try:
        # An empty write detects a closed stream. A full disk only fails on the first real byte.
        os.write(1, b"")
    except OSError as error:
        return "the stream is closed" if error.errno == errno.EBADF else error.strerror
    return None


def reopen_closed_streams() -> None:
    """Redirect closed standard streams to the null device.

    Otherwise the next file or pipe opened would reuse the descriptor and receive that stream's output.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            # os.open() returns the lowest free descriptor, which is this one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
            setattr(sys, name, os.fdopen(number, "w" if number else "r", closefd=False))


def escape_unencodable_output() -> None:
    """Configure standard output to escape unencodable characters instead of raising ``UnicodeEncodeError``."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        if sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING"):
            # Redirected output would use a legacy code page, which cannot represent most names.
            sys.stdout.reconfigure(encoding="utf-8")
        sys.stdout.reconfigure(errors="backslashreplace")


def discard_buffered_output() -> None:
    """Discard unwritten output, so that Python does not try to flush it at exit and print a second error."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
