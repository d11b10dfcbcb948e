"""Runs the ``outbox-mail`` command inside the test process, which is several times cheaper than starting one."""

import importlib
import io
import logging
import os
import sys
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NoReturn
from unittest import mock

import pytest

from outbox_mail.cli import main
from outbox_mail.config import database_schema, environment
from outbox_mail.events import consumers
from outbox_mail.events.types import _declared as declared_event_types
from outbox_mail.events.upcast import _steps as upcast_steps
from outbox_mail.mail.secrets import keys
from outbox_mail.mail.templates.jinja import hook
from tests.support.command_runner import COMMAND, CommandResult, CommandRunner

# These caches assume that settings and files stay the same for the life of a process.
_PROCESS_CACHES: Final = (
    database_schema._list_variable_spellings,
    environment._warn_about_unknown_names,
    hook.load_template_hook,
    keys._load_cached_keys,
)
_CHECKOUT: Final = Path(__file__).parents[2]
_INSTALLED_FOLDERS: Final = tuple(f"{folder}{os.sep}" for folder in (_CHECKOUT, *sys.path) if folder)
_SAMPLE_FOLDERS: Final = (f"{_CHECKOUT / 'tests'}{os.sep}", f"{_CHECKOUT / 'examples'}{os.sep}")
# Python reads these only when it starts, so they would silently have no effect.
_STARTUP_VARIABLES: Final = frozenset({"LANG", "LC_ALL", "PYTHONIOENCODING", "PYTHONUTF8", "PYTHONWARNINGS"})


class InProcessRunner(CommandRunner):
    """A ``CommandRunner`` that calls the command's entry point in this process.

    The command replaces the process's environment and standard streams while it runs, so only one can run at a time.
    Call it from the main thread, because bulk actions install a signal handler.

    Use ``CommandRunner`` for tests of signals, terminals and startup, and for commands that start a service.
    """

    def __call__(self, *arguments: str, stdin: str | None = None, **settings: str | None) -> CommandResult:
        """Run the command to completion. Raise ``AssertionError`` if it prints a traceback."""
        if ignored := _STARTUP_VARIABLES & (self._settings | settings).keys():
            raise ValueError(f"{', '.join(sorted(ignored))} only affects a new process. Use CommandRunner")
        if arguments[:1] == ("dev",) and "--help" not in arguments:
            _refuse_service()
        environ = self.build_environment(**settings)
        out, err = _create_stream(), _create_stream(errors="backslashreplace")
        with ExitStack() as stack:
            stack.enter_context(_replace_environment(environ))
            stack.enter_context(_isolate_imports(environ.get("PYTHONPATH", "")))
            stack.enter_context(_isolate_registries())
            stack.enter_context(_log_to_standard_error())
            stack.enter_context(_isolate_process())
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


def _create_stream(text: str = "", errors: str = "surrogateescape") -> io.TextIOWrapper:
    content = io.BytesIO(text.encode())
    return io.TextIOWrapper(content, encoding="utf-8", errors=errors, newline="\n", write_through=True)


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
def _isolate_imports(python_path: str) -> Iterator[None]:
    """Make the command import an application's modules afresh, because tests reuse their names."""
    hidden = {name: sys.modules.pop(name) for name, module in list(sys.modules.items()) if _is_temporary(module)}
    loaded = set(sys.modules)
    added_folders = [folder for folder in python_path.split(os.pathsep) if folder]
    importlib.invalidate_caches()
    try:
        with mock.patch.object(sys, "path", added_folders + sys.path):
            yield
    finally:
        for name in sys.modules.keys() - loaded:
            # A sample's registrations are undone after the command, so the next import must repeat them.
            if _is_temporary(sys.modules[name]) or _get_file(sys.modules[name]).startswith(_SAMPLE_FOLDERS):
                del sys.modules[name]
        sys.modules.update(hidden)


def _is_temporary(module: object) -> bool:
    file = _get_file(module)
    return file.startswith(os.sep) and not file.startswith(_INSTALLED_FOLDERS)


def _get_file(module: object) -> str:
    # getattr() would call the __getattr__ function of a lazy module.
    return getattr(module, "__dict__", {}).get("__file__") or ""


@contextmanager
def _isolate_registries() -> Iterator[None]:
    """Discard the consumers, event types and upcast functions that an application's modules register."""
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(consumers._paths_by_name, clear=True))
        for registry in (declared_event_types, upcast_steps):
            copies = {type_: dict(versions) for type_, versions in registry.items()}
            stack.enter_context(mock.patch.dict(registry, copies))
        yield


@contextmanager
def _isolate_process() -> Iterator[None]:
    """Hide pytest's program name and terminal from the command, and stop it from taking over the process."""
    pytest_main = sys.modules["__main__"]
    # Click derives the program name from this module.
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        with (
            mock.patch.multiple(os, execve=_refuse_service, get_terminal_size=mock.Mock(side_effect=OSError)),
            # Typer installs a hook of its own.
            mock.patch.object(sys, "excepthook", sys.excepthook),
        ):
            yield
    finally:
        sys.modules["__main__"] = pytest_main


def _refuse_service(*_: object) -> NoReturn:
    # The command would report an ordinary exception as its own failure.
    pytest.fail("the command starts a service, which would take over this process. Use CommandRunner")


@contextmanager
def _log_to_standard_error() -> Iterator[None]:
    """Print log records and warnings as a new process would, instead of letting pytest capture them."""

    def show_warning(message: Any, category: type[Warning], filename: str, lineno: int, *_: Any) -> None:
        sys.stderr.write(warnings.formatwarning(message, category, filename, lineno))

    root = logging.getLogger()
    level, disabled_level = root.level, root.manager.disable
    with mock.patch.object(root, "handlers", []), warnings.catch_warnings():
        warnings.showwarning = show_warning
        warnings.resetwarnings()
        for hidden_by_default in (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning):
            warnings.simplefilter("ignore", hidden_by_default)
        root.setLevel(logging.WARNING)
        try:
            yield
        finally:
            root.setLevel(level)
            # The worker command disables logging.
            logging.disable(disabled_level)
