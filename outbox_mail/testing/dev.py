"""``python -m outbox_mail.testing.dev COMMAND``: runs an application with a local email delivery stack."""

import argparse
import sys
from importlib.util import find_spec
from pathlib import Path

from outbox_mail.config.extras import describe_missing_module

try:
    from outbox_mail.dev.environment import build_libpq_environment
    from outbox_mail.dev.stack import StackOptions, run_stack
    from outbox_mail.errors import OutboxMailError
    from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
except ModuleNotFoundError as error:
    sys.exit(describe_missing_module("this command", error))

__all__ = ["build_delivery_defaults", "build_libpq_environment", "main"]


def main(arguments: list[str] | None = None) -> int:
    """Run the user's command with local services. Return its exit code, or 1 if one of the services fails."""
    parser = argparse.ArgumentParser(
        prog="python -m outbox_mail.testing.dev",
        usage="%(prog)s COMMAND, such as: %(prog)s flask --app shop run",
        description="Start local Redis and PostgreSQL servers, create the outbox tables, and run COMMAND until it "
        "exits or you press Ctrl-C. COMMAND receives OUTBOX_MAIL_DATABASE_URL, REDIS_URL and the libpq "
        "variables (such as PGHOST) in its environment. Data is stored in the .state folder. Emails go "
        "to a local mail viewer instead of their recipients.",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    command = parser.parse_args(arguments).command or parser.error(
        "COMMAND is missing. Pass the command that starts your application"
    )
    options = StackOptions(
        command,
        database="embedded",
        send_events=True,
        exit_with_command=True,
        console=False,
        redis=True,
        service_defaults=build_delivery_defaults(),
        service_overrides={},
    )
    try:
        return run_stack(options)
    except OutboxMailError as error:
        sys.stderr.write(f"{error}\n")
        return 1


def build_delivery_defaults() -> dict[str, str]:
    """Return default environment variables for the process that delivers emails during development.

    Variables that the user has set take precedence.
    """
    defaults = {"OUTBOX_MAIL_LOG_FORMAT": "console"}
    if not Path("templates").is_dir() and find_spec("django"):
        defaults["OUTBOX_MAIL_TEMPLATES"] = EMPTY_SOURCE
    return defaults


if __name__ == "__main__":
    sys.exit(main())
