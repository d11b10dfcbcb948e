"""Commands that keep the service running: doctor, health, version."""

from __future__ import annotations

import socket
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import STYLES, ago, console, print_json, safe, table, text
from outbox_mail.cli.parsing import database

if TYPE_CHECKING:
    from outbox_mail.operations.doctor import Check

_ANSWER_SECONDS: Final = 8.0
"""For health: containers give up their checks after 15 s, and then nobody reads the cause."""


class Kind(StrEnum):
    """The kinds of processes."""

    RELAY = "relay"
    WORKER = "worker"
    BEAT = "beat"


def doctor(json: options.Json = False) -> None:
    """Look at every part that mail needs on its way, and say what to do about what is wrong.

    Checks settings, provider, templates, attachment stores, broker, database, migrations, indexes, vacuum, long
    transactions, what waits, is held or fails, and who is at work. Sends nothing. Exit code 1 when there is a problem:
    mail that is late or fails in numbers is one, a pause is none.
    """
    from outbox_mail.operations.doctor import Level, examine
    from outbox_mail.operations.health import judge
    from outbox_mail.settings import load_settings

    settings = load_settings()
    found: list[Check] = []
    out = console()
    for check in examine(settings):
        found.append(check)
        if not json:
            out.print(_finding(check))
    healthy = all(check.level is not Level.PROBLEM for check in found)
    verdict = judge(found)
    # With another problem found, nobody may have been asked what flows.
    sentence = verdict.sentence if healthy or not verdict.ok else ""
    if json:
        print_json({"ok": healthy, "sentence": sentence, "checks": found})
    elif sentence:
        out.print()
        out.print(text(sentence, STYLES[verdict.level]), soft_wrap=True)
    raise typer.Exit(0 if healthy else 1)


def _finding(check: Check) -> Any:
    from rich.text import Text

    sign = {"ok": "✓", "warning": "!", "problem": "✗"}[check.level]
    line = Text.assemble((f"{sign} ", STYLES[check.level]), (safe(check.name), "bold"), f": {safe(check.found)}")
    if check.advice:
        line.append(f"\n  → {safe(check.advice)}", style=STYLES[check.level])
    return line


def health(
    kinds: Annotated[
        list[Kind] | None, typer.Argument(metavar="[relay|worker|beat]...", help="Which must make progress.")
    ] = None,
    stale_seconds: Annotated[
        float | None, typer.Option(min=0.1, help="Default: OUTBOX_MAIL_HEALTH_STALE_SECONDS, 60.")
    ] = None,
    here: Annotated[
        bool, typer.Option("--here", help="Only processes of this machine or container: for its own health check.")
    ] = False,
    json: options.Json = False,
) -> None:
    """Whether at least one process of each kind made progress lately; exit code 1 when not.

    Progress is what a process wrote to the database after a round of work, idle rounds included; that it merely
    runs does not count. Whether mail gets through is for doctor to say.
    """
    from outbox_mail.operations.schema.version_check import find_schema_problem
    from outbox_mail.operations.status import processes

    if stale_seconds is None:
        from outbox_mail.settings import load_settings

        stale_seconds = load_settings().health_stale_seconds
    wanted = [kind.value for kind in kinds or Kind]
    with database(answer_seconds=_ANSWER_SECONDS) as connection:
        found = processes.health(connection, stale_seconds=stale_seconds, host=socket.gethostname() if here else None)
        schema_problem = find_schema_problem(connection)
    # Heartbeats of the previous release on this machine must not vouch for a process that waits for a migration.
    healthy = found.healthy(wanted) and not (here and schema_problem)
    if schema_problem:
        typer.echo(schema_problem, err=True)
    if json:
        print_json({"ok": healthy, "stale_seconds": stale_seconds, "alive": found.alive, "stale": found.stale})
    else:
        rows = [
            (
                text(kind, "green" if found.alive.get(kind) else "bold red"),
                str(len(found.alive.get(kind, ()))),
                str(len(found.stale.get(kind, ()))),
                ago(min((p.idle_seconds for p in found.alive.get(kind, ())), default=None)),
            )
            for kind in wanted
        ]
        console().print(
            table(("kind", "at work", "without progress", "last progress"), rows, right=("at work", "without progress"))
        )
    raise typer.Exit(0 if healthy else 1)


def version() -> None:
    """This version of outbox-mail."""
    from importlib.metadata import version as installed

    console().print(installed("outbox-mail"))
