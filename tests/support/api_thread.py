"""Runs the API's entry point in the test process, and serves it from a thread."""

import io
import logging
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

import uvicorn

from outbox_mail.api.__main__ import main
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings
from outbox_mail.telemetry.json_formatter import JsonFormatter
from outbox_mail.telemetry.log_signals import SignalLogger
from tests.support.api_client import ApiClient, ApiResponse
from tests.support.command_runner import CommandRunner


class ThreadedApiClient(ApiClient):
    """Applies the server's environment and log file during each request only, so that other tests see neither."""

    def __init__(self, url: str, log: Path, environ: Mapping[str, str]) -> None:
        super().__init__(url, log)
        self._environ = environ

    def __call__(self, *arguments: Any, **options: Any) -> ApiResponse:
        # Changing the real environment can crash libpq, which may be reading it in one of the pool's threads.
        with mock.patch.object(os, "environ", dict(self._environ)), _log_to_file(self.log):
            return super().__call__(*arguments, **options)


@contextmanager
def run_api_in_thread(database_url: str, folder: Path, **settings: str) -> Iterator[ApiClient]:
    """Yield a client for a server that is configured as ``run_api`` configures its process."""
    runner = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_TEMPLATES=str(folder / "templates"))
    environ = runner.build_environment(**settings)
    with (
        mock.patch.dict(os.environ, environ, clear=True),
        # Signal handlers and the logging configuration belong to pytest.
        mock.patch("outbox_mail.net.asgi_server.treat_sigquit_as_sigterm"),
        mock.patch("outbox_mail.api.__main__.configure_telemetry", _log_signals),
        mock.patch.object(uvicorn.Server, "run", autospec=True) as run,
        redirect_stdout(io.StringIO()) as output,
    ):
        assert main(["--port=0"]) == 0
    [server] = run.call_args.args
    # The socket is already listening, so requests wait until the thread has started.
    thread = threading.Thread(target=server.run, kwargs=run.call_args.kwargs, daemon=True)
    thread.start()
    try:
        yield ThreadedApiClient(output.getvalue().strip(), folder / f"{uuid4().hex}.log", environ)
    finally:
        server.should_exit = True
        thread.join()


def _log_signals(_settings: Settings, signals: Signals, **_: Any) -> None:
    signals.subscribe(SignalLogger())


@contextmanager
def _log_to_file(path: Path) -> Iterator[None]:
    root = logging.getLogger()
    level = root.level
    with closing(logging.FileHandler(path, encoding="utf-8")) as handler:
        handler.setFormatter(JsonFormatter())
        root.addHandler(handler)
        root.setLevel(logging.INFO)
        try:
            yield
        finally:
            root.setLevel(level)
            root.removeHandler(handler)
