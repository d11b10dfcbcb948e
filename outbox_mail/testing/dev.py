"""``python -m outbox_mail.testing.dev COMMAND``: your application, and beside it all that its mails need."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

try:
    from psycopg.conninfo import conninfo_to_dict

    from outbox_mail.embedded import PostgresServer, RedisServer
    from outbox_mail.embedded.binaries import find_postgres
    from outbox_mail.embedded.process import spawn
    from outbox_mail.errors import OutboxMailError
    from outbox_mail.mail.templates.sources import EMPTY_SOURCE
    from outbox_mail.operations.migrate import ALEMBIC_WARNING, migrate, needs_alembic_warning
    from outbox_mail.testing.inbox.page import Inbox
    from outbox_mail.testing.inbox.received import received_by
    from outbox_mail.testing.sink import Sink
except ModuleNotFoundError as error:
    sys.exit(f"{error.name} is not installed. Install outbox-mail[service,embedded]")

_LIBPQ: Final = {
    "host": "PGHOST",
    "port": "PGPORT",
    "user": "PGUSER",
    "password": "PGPASSWORD",
    "dbname": "PGDATABASE",
}
_FOLDER: Final = Path(".state")
_PAGE_PORT: Final = 8025
_LOOK_SECONDS: Final = 0.1
_LEAVE_SECONDS: Final = 15


def main(arguments: list[str] | None = None) -> int:
    """Run until the command ends. Returns its exit code, or 1 if something beside it fails."""
    parser = argparse.ArgumentParser(
        prog="python -m outbox_mail.testing.dev",
        usage="%(prog)s COMMAND, such as: %(prog)s flask --app shop run",
        description="Runs COMMAND, until it ends or Ctrl-C, beside a PostgreSQL that has the outbox's tables, and a "
        "Redis. The command finds them by OUTBOX_MAIL_DATABASE_URL, by PGHOST and the like, and by REDIS_URL. Their "
        "data stays in the folder .state. Mails are sent at once, to an inbox on a web page and nowhere else.",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    command = parser.parse_args(arguments).command or parser.error("COMMAND is missing")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    _say(f"Starting PostgreSQL and Redis in {_FOLDER}")
    try:
        with (
            PostgresServer(_FOLDER / "postgres") as postgres,
            RedisServer(_FOLDER / "redis", persistent=True) as redis,
            Sink() as sink,
        ):
            ran = migrate(postgres.url)
            if needs_alembic_warning(postgres.url, Path.cwd(), ran=bool(ran)):
                _say(ALEMBIC_WARNING)
            found = {
                "OUTBOX_MAIL_DATABASE_URL": postgres.url,
                "OUTBOX_MAIL_PROVIDER_URL": sink.url,
                "REDIS_URL": redis.url,
                **libpq_variables(postgres.url),
            }
            _say(f"Received mail: {_inbox(sink).url}", f"In another shell: . {_write(found)}")
            return _run(command, os.environ | found | {"PATH": _path()})
    except OutboxMailError as error:
        _say(str(error))
        return 1
    except KeyboardInterrupt:
        return _code(-signal.SIGINT)


def libpq_variables(database_url: str) -> dict[str, str]:
    """By which psql, Django and others find a database that nobody names to them."""
    return {_LIBPQ[name]: str(value) for name, value in conninfo_to_dict(database_url).items()}


def sender_defaults() -> dict[str, str]:
    """Settings of the sender, for this folder, that the environment may change."""
    defaults = {"OUTBOX_MAIL_LOG_FORMAT": "console"}
    if not Path("templates").is_dir() and find_spec("django"):
        defaults["OUTBOX_MAIL_TEMPLATES"] = EMPTY_SOURCE
    return defaults


def _inbox(sink: Sink) -> Inbox:
    for port in (_PAGE_PORT, 0):
        with suppress(OSError):
            return Inbox(lambda: received_by(sink), port=port)
    raise AssertionError


def _write(variables: Mapping[str, str]) -> Path:
    """For other programs that want these servers. With passwords, and so for this user alone."""
    path = _FOLDER / "settings.env"
    path.touch(mode=0o600)
    path.write_text("".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items()))
    return path


def _path() -> str:
    """With the programs of this environment, which may not be activated, and with psql."""
    folders = [Path(sys.executable).parent, os.environ.get("PATH", os.defpath), find_postgres().initdb.parent]
    return os.pathsep.join(map(str, folders))


def _run(command: Sequence[str], environment: Mapping[str, str]) -> int:
    sender = spawn(
        [sys.executable, "-c", "from outbox_mail.cli.main import run; run()", "run"],
        log=sys.stderr.fileno(),
        death_signal=signal.SIGTERM,
        environ=sender_defaults() | dict(environment),
    )
    try:
        # In this process's group: Ctrl-C reaches the application by itself, and it may read from the terminal.
        application = subprocess.Popen(command, env=environment)  # noqa: S603 - what the caller wants to run
        signal.signal(signal.SIGINT, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: application.terminate())
        while application.poll() is None:
            if sender.poll() is not None:
                application.terminate()
                application.wait()
                return 1
            time.sleep(_LOOK_SECONDS)
    except OSError as error:
        _say(f"{command[0]} can't be started: {error.strerror}")
        return 1
    else:
        return _code(application.returncode)
    finally:
        sender.terminate()
        try:
            sender.wait(_LEAVE_SECONDS)
        except subprocess.TimeoutExpired:
            sender.kill()


def _code(returned: int) -> int:
    """As a shell has it for a command that a signal ended."""
    return returned if returned >= 0 else 128 - returned


def _say(*lines: str) -> None:
    sys.stderr.write("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    sys.exit(main())
