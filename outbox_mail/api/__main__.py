"""``python -m outbox_mail.api``: serve producers until a signal ends it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Final

from outbox_mail.api.app import application
from outbox_mail.api.service import Service
from outbox_mail.errors import ConfigurationError, OutboxMailError
from outbox_mail.mail.from_address import sender_domains_of
from outbox_mail.mail.secrets.keys import keys_of
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.sources import open_places
from outbox_mail.net.asgi_server import listen, serve
from outbox_mail.net.tcp import is_loopback
from outbox_mail.operations.auth.api_tokens import Caller, Callers, callers_of
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import compose_database, compose_stores
from outbox_mail.settings import Settings, load_settings
from outbox_mail.telemetry.setup import observe

_STOP_SECONDS: Final = 30


def main(arguments: Sequence[str] | None = None) -> int:
    """Run; the exit code is 2 for a wrong call or configuration."""
    parser = argparse.ArgumentParser(prog="outbox-mail api")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8901)
    parser.add_argument("--no-tokens", action="store_true")
    chosen = parser.parse_args(arguments)
    signals = Signals()
    try:
        settings = load_settings()
        callers = _callers(settings, chosen.host, tokens=not chosen.no_tokens)
        database = compose_database(settings, signals, process="api")
        templates = None
        if isinstance(callers, Caller) or callers.want_mail:
            # Each message would be refused by what is wrong with them.
            keys_of(settings.parameter_keys.get_secret_value())
            sender_domains_of(settings)
            places = open_places(settings.templates, DatabaseShelf(database.connection))
            templates = Templates(places, default_locale=settings.default_locale)
        service = Service(database, templates)
        listener = listen(chosen.host, chosen.port)
    except OutboxMailError as error:
        print(f"outbox-mail: {error}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 2
    observe(settings, signals, port=settings.api_metrics_port)
    serve(
        application(service, callers, signals, threads=settings.database_pool_size),
        listener,
        log_config=None,
        log_level="warning",
        timeout_graceful_shutdown=_STOP_SECONDS,
    )
    return 0


def _callers(settings: Settings, host: str, *, tokens: bool) -> Callers | Caller:
    if tokens:
        if not settings.api_tokens:
            raise ConfigurationError(
                "OUTBOX_MAIL_API_TOKENS: is not set. Name the file that says who may ask for what. To try the service "
                "on this machine, add --no-tokens"
            )
        return callers_of(settings)
    if not is_loopback(host):
        raise ConfigurationError(f"--no-tokens, --host {host}: others can reach that address. Leave one of them out")
    return Caller(
        "local", templates=("*",), events=("*",), attachments=next(iter(compose_stores(settings).allowed), None)
    )


if __name__ == "__main__":
    sys.exit(main())
