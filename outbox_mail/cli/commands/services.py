"""Commands that become the service's programs: relay, worker, beat, flower, console, api.

The process is replaced, so signals, exit code and process id are the program's own.
"""

from __future__ import annotations

import logging
import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final

import typer

from outbox_mail.errors import ConfigurationError

PASSED_ON: Final = {"ignore_unknown_options": True, "help_option_names": []}
"""Options, ``--help`` included, are the program's."""

Options = Annotated[list[str] | None, typer.Argument(metavar="[ARGUMENT]...", help="Passed on; --help shows them.")]


def run() -> None:
    """Run everything that sends in one process, without Redis and Celery; several may run."""
    _become("outbox_mail.service.relay.standalone")


def relay(options: Options = None) -> None:
    """Run a relay: it publishes the ids of due messages to the broker."""
    _become("outbox_mail.service.relay", *(options or ()))


def worker(options: Options = None) -> None:
    """Run a Celery worker, which sends; as many of them as OUTBOX_MAIL_WORKER_PROCESSES says."""
    from outbox_mail.settings import load_settings

    # What is wrong with them is told as every command tells it. Of what is only odd the program itself will warn.
    logging.disable()
    load_settings()
    _become("outbox_mail.service.tasks.start", *(options or ()))


def beat(options: Options = None) -> None:
    """Run Celery beat, which asks for upkeep: the reaper, retention. One is enough."""
    _become("celery", "-A", "outbox_mail.service.tasks", "beat", *(options or ()))


def flower(options: Options = None) -> None:
    """Run Flower, a page that shows the tasks; needs the extra ``flower``.

    Without a password, FLOWER_BASIC_AUTH=name:password, it listens on this machine alone.
    """
    if find_spec("flower") is None:
        raise ConfigurationError("flower is not installed. Install outbox-mail[service,flower]")
    _become("celery", "-A", "outbox_mail.service.tasks", "flower", *(options or ()))


def console(
    port: Annotated[int, typer.Option(min=0, max=65_535, help="Where it listens; 0 is any free port.")] = 8900,
    host: Annotated[
        str,
        typer.Option(
            help="The address; another than this machine's own needs OUTBOX_MAIL_CONSOLE_USERS or "
            "OUTBOX_MAIL_CONSOLE_PASSWORD."
        ),
    ] = "127.0.0.1",
    act_as: Annotated[
        str,
        typer.Option(
            help="Your name, to act without a password: whoever uses this machine may do everything then, in your name."
        ),
    ] = "",
) -> None:
    """Serve web pages that show how the outbox stands, find messages and act on them; needs the extra ``console``.

    The file that OUTBOX_MAIL_CONSOLE_USERS names says who may do what. Without it the pages are for looking alone.
    """
    if find_spec("starlette") is None or find_spec("uvicorn") is None:
        raise ConfigurationError("the console is not installed. Install outbox-mail[service,console]")
    _become("outbox_mail.console", f"--host={host}", f"--port={port}", f"--act-as={act_as}")


def api(
    port: Annotated[int, typer.Option(min=0, max=65_535, help="Where it listens; 0 is any free port.")] = 8901,
    host: Annotated[str, typer.Option(help="The address; 0.0.0.0 for other machines.")] = "127.0.0.1",
    no_tokens: Annotated[
        bool, typer.Option("--no-tokens", help="Serve all programs of this machine, and no other. For trying it out.")
    ] = False,
) -> None:
    """Take messages and events over HTTP, from producers without a connection to the database; needs the extra ``api``.

    The file that OUTBOX_MAIL_API_TOKENS names says who may ask for what. Its page, at /, lists all fields.
    """
    if find_spec("starlette") is None or find_spec("uvicorn") is None:
        raise ConfigurationError("the HTTP service is not installed. Install outbox-mail[service,api]")
    _become("outbox_mail.api", f"--host={host}", f"--port={port}", *(["--no-tokens"] if no_tokens else ()))


PROGRAMS: Final = frozenset(program.__name__ for program in (run, relay, worker, beat, flower, console, api))
"""Their commands."""


def _become(module: str, *arguments: str) -> None:
    # The current folder holds the application's consumers and template packages. -P keeps it behind PYTHONPATH.
    path = [*os.environ.get("PYTHONPATH", "").split(os.pathsep), str(Path.cwd())]
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join(folder for folder in path if folder),
        # As -P, for what these programs start themselves, a detached worker for one.
        "PYTHONSAFEPATH": "1",
    }
    sys.stdout.flush()
    os.execve(sys.executable, [sys.executable, "-P", "-m", module, *arguments], environment)  # noqa: S606 - no shell is wanted
