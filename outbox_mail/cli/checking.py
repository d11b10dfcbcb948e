"""The command that looks at templates before messages do: templates check."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.show import console, print_json, text
from outbox_mail.cli.values import TEMPLATES_VARIABLE, default_locale, setting, template_places
from outbox_mail.errors import ConfigurationError

if TYPE_CHECKING:
    from rich.text import Text

    from outbox_mail.operations.templates.lint import Finding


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
    from outbox_mail.mail.templates.folders import SUBJECT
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
