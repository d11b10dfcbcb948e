"""Commands that keep templates in the database: templates push, list, history, activate."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.show import console, print_json, table, text, when
from outbox_mail.cli.values import database, template_places, who

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_mail.operations.templates.versions import Pushed, Version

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
