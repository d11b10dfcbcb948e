"""Adapt to the operating system, or explain that it is not supported."""

import re
import signal
import sys
import threading

from outbox_mail.errors import ConfigurationError


def require_posix(feature: str) -> None:
    """Raise ``ConfigurationError`` on Windows, naming the feature that is unavailable there."""
    if sys.platform == "win32":
        raise ConfigurationError(
            f"{feature} is not supported on Windows. Use WSL: https://learn.microsoft.com/windows/wsl/install"
        )


def treat_sigquit_as_sigterm() -> None:
    """Make SIGQUIT run whichever SIGTERM handler is installed when it arrives, instead of killing the process.

    Does nothing on Windows, which has no SIGQUIT, or outside the main thread, which cannot install handlers.
    """
    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGQUIT, lambda *_: signal.raise_signal(signal.SIGTERM))


def url_path_to_file_path(path: str) -> str:
    """Convert the path component of a URL to a file system path. On Windows, ``/C:/mail`` becomes ``C:/mail``."""
    if sys.platform == "win32":
        path = re.sub(r"^/([A-Za-z]:)(?:[/\\]|$)", r"\1/", path)
    return path
