"""The ``outbox-mail templates`` commands."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import console, print_json, table, text, when
from outbox_mail.cli.parsing import TEMPLATES_VARIABLE, database, default_locale, setting, template_places, who
from outbox_mail.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.text import Text

    from outbox_mail.operations.templates.lint import Finding
    from outbox_mail.operations.templates.versions import Pushed, Version


def check(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]…", help="Only these templates; all when none is named.")
    ] = None,
    strict: Annotated[bool, typer.Option("--strict", help="Warnings fail the check, too.")] = False,
    json: options.Json = False,
) -> None:
    """Render and compose each template with each of its samples in each of its locales, and say what is wrong.

    Broken files, parameters undeclared or unused, links that lead nowhere, pictures without a text, subjects and bodies
    that are too long. Needs no database or network and sends nothing. Exit code 1 when there is an error.
    """
    from outbox_mail.mail.templates import Templates
    from outbox_mail.mail.templates.lookup import SUBJECT
    from outbox_mail.operations.templates.lint import check_templates

    places = template_places()
    templates = Templates(places, default_locale=default_locale())
    sender = setting("OUTBOX_MAIL_DEFAULT_SENDER") or "check@example.com"
    checked = list(check_templates(templates, names or (), default_sender=sender))
    if not checked and (itself := [str(place) for place in places if (place / SUBJECT).is_file()]):
        raise ConfigurationError(f"{TEMPLATES_VARIABLE}: {itself[0]} is a template itself. Name the folder above it")
    findings = [found for _, of_template in checked for found in of_template]
    errors = sum(found.error for found in findings)
    warnings = len(findings) - errors
    if json:
        print_json({"templates": [name for name, _ in checked], "findings": [asdict(found) for found in findings]})
    else:
        _print(checked, errors, warnings)
    if errors or (strict and warnings):
        raise typer.Exit(1)


def _print(checked: Sequence[tuple[str, Sequence[Finding]]], errors: int, warnings: int) -> None:
    out = console()
    for name, findings in checked:
        if not findings:
            out.print(text(f"{name}: good", "green"))
        for found in findings:
            out.print(_line(found), soft_wrap=True)
    counts = ((len(checked), "template"), (errors, "error"), (warnings, "warning"))
    out.print(", ".join(f"{count} {word}{'' if count == 1 else 's'}" for count, word in counts))


def _line(found: Finding) -> Text:
    where = [found.template]
    if found.file:
        where.append(f"{found.file}:{found.line}" if found.line else found.file)
    where += [f"{word} {value}" for word, value in (("locale", found.locale), ("sample", found.sample)) if value]
    kind, style = ("error", "red") if found.error else ("warning", "yellow")
    said = text(f"{kind} ", style)
    return said.append_text(text(f"{', '.join(where)}: {found.problem}. {found.advice} [{found.code}]"))


Name = Annotated[str, typer.Argument(help="A template, or a folder of layouts: ORDER_CONFIRMED, _layouts.")]


def push(
    folder: Annotated[Path, typer.Argument(help="The folder that has the templates' folders.")],
    *,
    reason: options.Reason,
    by: options.By = None,
    name: Annotated[
        list[str] | None, typer.Option("--name", help="Only this template or folder of layouts; may be repeated.")
    ] = None,
    json: options.Json = False,
) -> None:
    """Store templates in the database, a new version of each that changed, and send with these from now on.

    All become active at once or none. What does not compile is refused, with its file and line.
    """
    from outbox_mail.operations.templates import versions

    others = template_places(stored=False, missing=True)
    with database() as connection:
        done = versions.push(connection, folder, name or (), by=who(by), reason=reason, others=others)
    _tell(done, json=json)


def activate(
    name: Name,
    version: Annotated[int, typer.Argument(min=1, max=2**31 - 1, help="See templates history.")],
    *,
    reason: options.Reason,
    by: options.By = None,
    json: options.Json = False,
) -> None:
    """Send with this version of a template from now on; messages that wait, too."""
    from outbox_mail.operations.templates import versions

    others = template_places(stored=False, missing=True)
    with database() as connection:
        done = versions.activate(connection, name, version, by=who(by), reason=reason, others=others)
    _tell([done], json=json)


def list_(json: options.Json = False) -> None:
    """The templates and folders of layouts in the database, each in its active version."""
    from outbox_mail.operations.templates import versions

    with database() as connection:
        found = versions.list_active(connection)
    if found or json:
        _show(found, json=json)
    else:
        console().print("The database has none. Those in folders: outbox-mail templates check", soft_wrap=True)


def history(name: Name, json: options.Json = False) -> None:
    """All versions of a template in the database, the newest first: who pushed it, when and why."""
    from outbox_mail.operations.templates import versions

    with database() as connection:
        found = versions.history(connection, name)
    _show(found, json=json)


def _tell(done: Sequence[Pushed], *, json: bool) -> None:
    if json:
        print_json([{"name": one.name, "version": one.version, "changed": one.changed} for one in done])
        return
    for one in done:
        said = f"version {one.version} is active" if one.changed else f"version {one.version} is active already"
        console().print(text(f"{one.name}: {said}", "green" if one.changed else ""))


def _show(versions: Sequence[Version], *, json: bool) -> None:
    if json:
        print_json(versions)
        return
    rows = [
        [
            one.name,
            str(one.version),
            text("active", "green") if one.active else "",
            when(one.created_at),
            one.created_by,
            one.reason,
            when(one.activated_at),
            one.activated_by or "",
            one.activation_reason or "",
        ]
        for one in versions
    ]
    columns = ["name", "version", "", "pushed (UTC)", "by", "reason", "activated (UTC)", "by", "reason"]
    console().print(table(columns, rows, right=["version"]))


app = typer.Typer(
    name="templates",
    help="Look at templates; keep them in the database.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)

app.command()(check)
app.command()(push)
app.command("list")(list_)
app.command()(history)
app.command()(activate)
