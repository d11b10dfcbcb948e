"""Runs the ``outbox-mail`` command inside the test process, which is several times cheaper than starting one."""

from __future__ import annotations

import io
import logging
import os
import sys
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

from outbox_mail.cli import main
from outbox_mail.cli.commands.services import SERVICE_COMMANDS
from outbox_mail.config import environment
from outbox_mail.mail.secrets import keys
from outbox_mail.mail.templates import hook
from outbox_mail.testing.command import COMMAND, CommandResult, CommandRunner

# These caches assume that settings and files stay the same for the life of a process.
_PROCESS_CACHES: Final = (environment._warn_about_unknown_names, hook.load_template_hook, keys._load_cached_keys)
_INSTALLED_FOLDERS: Final = (sys.prefix, sys.base_prefix, str(Path(__file__).parents[2]))


class InProcessRunner(CommandRunner):
    """A ``CommandRunner`` that calls the command's entry point in this process.

    The command replaces the process's environment and standard streams while it runs, so only one can run at a time.
    Use ``CommandRunner`` for tests of signals, terminals and startup, and for commands that start a service.
    """

    def __call__(self, *arguments: str, stdin: str | None = None, **settings: str | None) -> CommandResult:
        """Run the command to completion. Raise ``AssertionError`` if it prints a traceback."""
        if SERVICE_COMMANDS.intersection(arguments[:1]) and "--help" not in arguments:
            raise ValueError(f"{arguments[0]} starts a service, which would take over this process. Use CommandRunner")
        out, err = _create_stream(), _create_stream()
        with ExitStack() as stack:
            stack.enter_context(_replace_environment(self.build_environment(**settings)))
            stack.enter_context(_isolate_imports())
            stack.enter_context(_log_to_standard_error())
            stack.enter_context(
                mock.patch.multiple(
                    sys, argv=[str(COMMAND), *arguments], stdin=_create_stream(stdin or ""), stdout=out, stderr=err
                )
            )
            code = _run_entry_point()
        result = CommandResult(code, out.buffer.getvalue().decode(), err.buffer.getvalue().decode())
        if "Traceback" in result.err:
            raise AssertionError(result.err)
        return result

    def in_subprocess(self, *arguments: str, stdin: str | None = None, **settings: str | None) -> CommandResult:
        """Run the command with the same settings in a process of its own."""
        return super().__call__(*arguments, stdin=stdin, **settings)


def _run_entry_point() -> int:
    try:
        main._run_command()
    except SystemExit as stop:
        return stop.code or 0
    return 0


def _create_stream(text: str = "") -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BytesIO(text.encode()), encoding="utf-8", errors="surrogateescape", newline="\n", write_through=True
    )


@contextmanager
def _replace_environment(environ: Mapping[str, str]) -> Iterator[None]:
    try:
        with mock.patch.dict(os.environ, environ, clear=True):
            _forget_settings()
            yield
    finally:
        _forget_settings()


def _forget_settings() -> None:
    time.tzset()
    for function in _PROCESS_CACHES:
        function.cache_clear()


@contextmanager
def _isolate_imports() -> Iterator[None]:
    """Unload the modules that the command imports from a test's temporary folder, because tests reuse their names."""
    loaded = set(sys.modules)
    try:
        with mock.patch.object(sys, "path", list(sys.path)):
            yield
    finally:
        for name in sys.modules.keys() - loaded:
            file = getattr(sys.modules[name], "__file__", None)
            if file and not file.startswith(_INSTALLED_FOLDERS):
                del sys.modules[name]


@contextmanager
def _log_to_standard_error() -> Iterator[None]:
    """Print log records and warnings as a new process would, instead of letting pytest capture them."""

    def show_warning(message: Any, category: type[Warning], filename: str, lineno: int, *_: Any) -> None:
        sys.stderr.write(warnings.formatwarning(message, category, filename, lineno))

    with mock.patch.object(logging.getLogger(), "handlers", []), warnings.catch_warnings():
        warnings.showwarning = show_warning
        for hidden_by_default in (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning):
            warnings.simplefilter("ignore", hidden_by_default)
        yield
