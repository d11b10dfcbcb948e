"""``manage.py outbox_mail``, which runs ``outbox-mail`` with the project's settings."""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any, Final

from django.core.management.base import BaseCommand, CommandError, CommandParser, OutputWrapper

from outbox_mail.cli.error_reporting import report_exception
from outbox_mail.cli.main import run
from outbox_mail.config.django_settings import read_django_variables
from outbox_mail.django.checks import check_database, check_setting_names
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.django.service_settings import build_service_variables, has_database_variable
from outbox_mail.errors import ConfigurationError

# Template hooks and Python destinations may import the project's models.
_PROGRAM: Final = """
import os, sys
if os.environ.get("DJANGO_SETTINGS_MODULE"):
    import django
    django.setup()
from outbox_mail.cli.main import run
sys.argv[0] = "outbox-mail"
run()
"""


class Command(BaseCommand):
    """Forwards all arguments and options to ``outbox-mail``."""

    help = "Run an outbox-mail command with this project's settings. Example: manage.py outbox_mail run"

    def add_arguments(self, parser: CommandParser) -> None:
        """Accept any arguments from ``call_command()``."""
        parser.add_argument("args", nargs=argparse.REMAINDER)

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the CLI with the arguments that follow ``manage.py outbox_mail``."""
        try:
            self._explain_missing_database()
            os.environ.update(build_service_variables())
        except ConfigurationError as error:
            sys.exit(report_exception(error))
        sys.argv = ["outbox-mail", *_remove_django_options(argv[2:])]
        run()

    def handle(self, *args: str, **_options: Any) -> None:
        """Run the CLI for ``call_command()``, and raise ``CommandError`` with its exit code if it fails.

        It runs in a child process, because it changes the environment, logging and signal handlers, and then exits.
        """
        self._explain_missing_database()
        # The child would take a misspelt setting for a variable, of which it is more tolerant.
        if errors := check_setting_names():
            raise CommandError(errors[0].msg, returncode=2)
        environ = os.environ | read_django_variables() | build_service_variables()
        environ |= {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "PYTHONIOENCODING": "utf-8"}
        with (
            subprocess.Popen(  # noqa: S603 - the caller's own arguments, without a shell
                [sys.executable, "-c", _PROGRAM, *args],
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                encoding="utf-8",
                errors="replace",
            ) as child,
            ThreadPoolExecutor(1) as thread,
        ):
            try:
                thread.submit(_copy_lines, child.stderr, self.stderr)
                _copy_lines(child.stdout, self.stdout)
                exit_code = child.wait()
            finally:
                child.terminate()
        if exit_code:
            raise CommandError(f"outbox-mail exited with code {exit_code}; see its output", returncode=exit_code)

    def _explain_missing_database(self) -> None:
        if not has_database_variable() and (errors := check_database(get_outbox_alias())):
            # Some commands need no database. The others fail, and this says why.
            self.stderr.write(str(errors[0]))


def _copy_lines(source: IO[str] | None, target: OutputWrapper) -> None:
    for line in source or ():
        target.write(line, ending="")


def _remove_django_options(arguments: list[str]) -> list[str]:
    """Return the arguments without ``--settings`` and ``--pythonpath``, which Django has already applied."""
    kept = []
    remaining = iter(arguments)
    for argument in remaining:
        name, has_value, _ = argument.partition("=")
        if argument == "--":
            kept += [argument, *remaining]
        elif name not in {"--settings", "--pythonpath"}:
            kept.append(argument)
        elif not has_value:
            next(remaining, None)
    return kept
