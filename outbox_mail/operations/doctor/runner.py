"""All checks in an order in which a person would look."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import psycopg

from outbox_mail.operations.doctor import (
    attachments,
    configuration,
    database,
    delivery,
    erasures,
    events,
    postgres_settings,
    queues,
    secrets,
)
from outbox_mail.operations.doctor.finding import Check, Level, ok, problem, warning
from outbox_mail.outbox.db.connections import Sessions, has_options
from outbox_mail.settings import Settings

Findings = Check | list[Check]

_AWAY = "Start PostgreSQL or mend OUTBOX_MAIL_DATABASE_URL. Producers can't write either meanwhile"
_POOLER = "Set OUTBOX_MAIL_TRANSACTION_POOLER=true, unless each client has a session of its own (pool_mode = session)"
_ANSWER_SECONDS = 10


def findings(settings: Settings) -> Iterator[Check]:
    """What ``examine`` yields."""
    of_settings = configuration.CHECKS_WITHOUT_MAIL if settings.only_events else configuration.CHECKS
    for check in (*of_settings, events.destinations):
        yield from _made(check.__name__, partial(check, settings))
    try:
        with _connected(settings) as connection:
            for found in _of_database(connection, settings):
                yield found
                if connection.closed:
                    yield problem("database", "it fell silent, or broke the connection off", _AWAY)
                    return
    except psycopg.Error as error:
        yield problem("database", _first_line(error), _AWAY)


def _of_database(connection: psycopg.Connection[Any], settings: Settings) -> Iterator[Check]:
    if not settings.transaction_pooler and not has_options(connection):
        yield warning("pooler", "it does not let relay and workers set options for their sessions", _POOLER)
    fits = True
    for ask in (*database.CHECKS, *postgres_settings.CHECKS):
        for check in _made(ask.__name__, partial(_asked, connection, ask)):
            yield check
            fits = fits and (check.name, check.level) != ("migrations", Level.PROBLEM)
    if not fits:  # Each further check would say again that this version's tables are not there.
        return
    for ask in (*database.CHECKS_OF_TABLES, *postgres_settings.CHECKS_OF_TABLES):
        yield from _made(ask.__name__, partial(_asked, connection, ask))
    for look in (
        *queues.CHECKS,
        *delivery.CHECKS,
        *attachments.CHECKS,
        *erasures.CHECKS,
        secrets.secrets,
        *events.CHECKS,
    ):
        yield from _made(look.__name__, partial(_asked, connection, look, settings))
    yield from _made("listen", partial(delivery.listen, connection, settings))


def _connected(settings: Settings) -> psycopg.Connection[Any]:
    """As relay and workers do."""
    return Sessions(
        settings.database_url.get_secret_value(),
        part="doctor",
        timeout_seconds=_ANSWER_SECONDS,
        parameters={},
        pooler=settings.transaction_pooler,
    ).open()


def _asked(connection: psycopg.Connection[Any], check: Callable[..., Findings], *arguments: Any) -> Findings:
    """In a transaction, because only there a timeout does not outlive the question behind a transaction pooler."""
    with connection.transaction():
        connection.execute(f"SET LOCAL statement_timeout = '{_ANSWER_SECONDS}s'")
        return check(connection, *arguments)


def _made(name: str, check: Callable[[], Findings]) -> list[Check]:
    name = name.replace("_", " ")
    try:
        found = check()
    except psycopg.errors.InsufficientPrivilege as error:
        return [ok(name, f"not looked at: {_first_line(error)}")]
    except psycopg.Error as error:
        return [problem(name, f"could not be asked: {_first_line(error)}", "Mend the findings above first")]
    except Exception as error:  # noqa: BLE001 - one check's surprise must not hide the others
        advice = "Report this: it is a fault of outbox-mail"
        return [problem(name, f"could not be checked ({type(error).__name__})", advice)]
    return found if isinstance(found, list) else [found]


def _first_line(error: psycopg.Error) -> str:
    return str(error).strip().partition("\n")[0]
