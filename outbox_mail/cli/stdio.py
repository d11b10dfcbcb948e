"""Standard input, output and error, which whoever starts the command may have closed, or sent to a full disk."""

from __future__ import annotations

import errno
import io
import os
import sys


def output_refuses() -> str | None:
    """Why standard output takes nothing, if so."""
    try:
        # No bytes: what is closed refuses even that. That a disk is full shows with the first byte alone.
        os.write(1, b"")
    except OSError as error:
        return "it is closed" if error.errno == errno.EBADF else error.strerror
    return None


def open_closed() -> None:
    """What was closed leads nowhere from now on.

    Otherwise the next file or pipe would take its number, and get what is meant for standard error.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            # The lowest number that is free: this one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
            setattr(sys, name, os.fdopen(number, "w" if number else "r", closefd=False))


def escape_foreign_letters() -> None:
    """What the terminal's encoding lacks is written as ``\\u015f``, as on standard error; it would end the command."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def drop_output() -> None:
    """What could not be written is forgotten: Python would try again at its end, and complain in its own words."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
