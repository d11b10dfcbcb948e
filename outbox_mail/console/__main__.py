"""``python -m outbox_mail.console``: serve the pages until a signal ends it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from outbox_mail.console.app import application
from outbox_mail.console.auth import Access
from outbox_mail.errors import ConfigurationError, OutboxMailError
from outbox_mail.mail.providers.config import named_providers
from outbox_mail.mail.staging_safeguards import staging_of
from outbox_mail.net.asgi_server import listen, serve
from outbox_mail.net.tcp import is_loopback
from outbox_mail.operations.auth.console_users import read_users
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import compose_database
from outbox_mail.settings import Settings, load_settings


def main(arguments: Sequence[str] | None = None) -> int:
    """Run; the exit code is 2 for a wrong call or configuration."""
    parser = argparse.ArgumentParser(prog="outbox-mail console")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8900)
    parser.add_argument("--act-as", default="")
    chosen = parser.parse_args(arguments)
    try:
        settings = load_settings()
        named_providers(settings)
        staging_of(settings)
        access = _access(settings, chosen.host, chosen.act_as)
        listener = listen(chosen.host, chosen.port)
    except OutboxMailError as error:
        print(f"outbox-mail: {error}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 2
    database = compose_database(settings, Signals(), process="console")
    serve(application(settings, database, access), listener, lifespan="off", log_level="warning")
    return 0


def _access(settings: Settings, host: str, acting: str) -> Access:
    access = Access(
        password=settings.console_password.get_secret_value(),
        users=read_users(Path(settings.console_users)) if settings.console_users else None,
        acting=acting,
    )
    if access.is_open and not is_loopback(host):
        raise ConfigurationError(
            f"--host {host}: others can reach that address. Set OUTBOX_MAIL_CONSOLE_USERS or "
            "OUTBOX_MAIL_CONSOLE_PASSWORD, or leave --host out"
        )
    if acting and not access.is_open:
        raise ConfigurationError(
            "--act-as: it is for a console that asks for no password. Unset OUTBOX_MAIL_CONSOLE_USERS and "
            "OUTBOX_MAIL_CONSOLE_PASSWORD, or leave it out"
        )
    return access


if __name__ == "__main__":
    sys.exit(main())
