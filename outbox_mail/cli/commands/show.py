"""The command that tells all about one message: show."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sized
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands.history import decisions_if_gone, decisions_on
from outbox_mail.cli.output import STYLES, console, fields, print_json, safe, table, text, when
from outbox_mail.cli.parsing import ANSWER_SECONDS, channel, database, template_places
from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from rich.console import RenderableType

    from outbox_mail.operations.messages.timeline import Story

LAST: Final = 10
"""As many failed attempts are listed."""


def show(
    id_: Annotated[str, typer.Argument(metavar="ID", help="The message's id.")],
    parameters: Annotated[
        bool, typer.Option("--parameters", help="With the parameters' values, which may be personal.")
    ] = False,
    json: options.Json = False,
) -> None:
    """What became of one message, step by step; then its columns, failed attempts, hold. Looks into the archive, too.

    Who did what is told of a message that is gone, too, with exit code 1. Parameters that its template calls sensitive
    stay hidden. All do where the template can't be seen: set OUTBOX_MAIL_TEMPLATES.
    """
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.messages import queries
    from outbox_mail.operations.messages.timeline import story

    id_of, outbox = message_id(id_), channel()
    with database(answer_seconds=ANSWER_SECONDS) as connection, decisions_if_gone(connection, id_of, json=json):
        found = queries.show(connection, id_of, parameters=parameters, hidden=hidden_of, outbox=outbox)
        told = story(connection, id_of, outbox)
        decisions = decisions_on(connection, [id_of]) if json else ()
    if json:
        print_json(found | {"journal": decisions, "story": [step._asdict() for step in told.events]})
        return
    out = console()
    out.print(steps(told))
    if outbox.made_of and found["status"] == Status.SENT:
        out.print(f"\nWhat it said: outbox-mail read {found['id']}", soft_wrap=True)
    out.print()
    out.print(fields(columns(found)))
    if found["attempts"]:
        out.print()
        out.print(
            table(
                ("failed attempt", "claim", "class", "code", "provider", "reason"),
                [
                    (
                        when(attempt["failed_at"]),
                        str(attempt["claim"]),
                        attempt["error_class"],
                        attempt["error_code"],
                        attempt["provider"] or "",
                        attempt["error_message"],
                    )
                    for attempt in found["attempts"][-LAST:]
                ],
                right=("claim",),
            )
        )
        earlier(found["attempts"])


def earlier(attempts: Sized) -> None:
    """Say how many are not shown, since a thousand would push all else off the screen."""
    if len(attempts) > LAST:
        console().print(f"{len(attempts) - LAST:,} earlier ones: --json", soft_wrap=True)


def steps(told: Story) -> RenderableType:
    """A story as a table."""
    rows = [(when(step.at) if step.at else "", step.what, step.details) for step in told.events]
    return table(("when (UTC)", "what", ""), rows)


def hidden_of(template: str) -> Collection[str] | None:
    """The parameters that a template calls sensitive; None: all may be, since its manifest can't be seen from here."""
    from outbox_mail.mail.secrets.stored_parameters import SECRETS
    from outbox_mail.mail.templates import Templates
    from outbox_mail.mail.templates.manifest import OF_READY_MADE
    from outbox_mail.mail.templates.names import READY_MADE

    if template == READY_MADE:
        return {*OF_READY_MADE.hidden, SECRETS}
    try:
        places = template_places(missing=True)
        return {*Templates(places).manifest(template).hidden, SECRETS} if places else None
    except (TemplateError, ConfigurationError):
        return None


def columns(found: dict[str, Any]) -> Iterator[tuple[str, RenderableType]]:
    """What a row says, for ``fields``."""
    for name, value in found.items():
        if name == "attempts" or value is None or value in ([], {}):
            continue
        if name == "status":
            yield name, text(value, STYLES.get(value, ""))
        elif name.endswith("_at"):
            yield name, f"{when(value)} UTC"
        elif isinstance(value, list) and all(isinstance(item, str) for item in value):
            yield name, _lines(value)
        elif isinstance(value, dict | list):
            yield name, _structure(value)
        else:
            yield name, str(value)


def _lines(values: list[str]) -> RenderableType:
    from rich.text import Text

    return Text("\n".join(safe(value) for value in values))


def _structure(value: Any) -> RenderableType:
    import json

    from rich.text import Text

    from outbox_mail.cli.output import one_line_json

    pretty = json.dumps(json.loads(one_line_json(value)), indent=2, ensure_ascii=False)
    return Text("\n".join(safe(line) for line in pretty.split("\n")))
