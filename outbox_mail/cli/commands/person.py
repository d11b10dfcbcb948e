"""``outbox-mail person``: what is kept of somebody, to hand out or to erase."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands.actions import confirm, owned_stores, tell_files_left
from outbox_mail.cli.commands.show import hidden_of
from outbox_mail.cli.output import console, fields, messages, one_line_json, print_json, safe
from outbox_mail.cli.parsing import database, entity, setting, who
from outbox_mail.errors import AttachmentError, ConfigurationError, NotFoundError, UsageError

if TYPE_CHECKING:
    from outbox_mail.operations.privacy.personal_data import Receipt
    from outbox_mail.settings import Settings


def person(
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The person's e-mail address.")],
    *,
    entity_: Annotated[
        str | None, typer.Option("--entity", help="Also mails and events of this entity, such as customer:7.")
    ] = None,
    export: Annotated[
        Path | None,
        typer.Option(help="Write all into this new folder: person.txt, person.json, and attachments of the outbox."),
    ] = None,
    erase: Annotated[bool, typer.Option("--erase", help="Erase it all, and print a receipt without a name.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="With --erase: only tell how much it would be.")] = False,
    by: options.By = None,
    reason: options.Why = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Everything that the outbox knows of a person: show it, export it or erase it.

    Archived mail is included. Other recipients are counted, not named. Parameters that a template calls sensitive stay
    hidden. Messages that wait or are being sent can't be erased: the receipt names them, and the exit code is 1.
    """
    from outbox_mail.operations.privacy import personal_data

    if export and erase:
        raise UsageError("--erase", "it can't go with --export", "Export first, look at it, then erase")
    belongs, name, settings = entity(entity_), who(by), _settings()
    with database() as connection:
        ids = personal_data.find(connection, address, belongs)
        if not ids and not belongs:
            raise NotFoundError("address: nothing is kept of it. Look whether it is spelt as the person writes it")
        if erase:
            if dry_run:
                print_json({"messages": len(ids)}) if json else console().print(
                    f"This would erase {messages(len(ids))}."
                )
                return
            if not yes:
                confirm(f"erase {messages(len(ids))}?")
            listed_in = setting("OUTBOX_MAIL_ERASURE_LIST") or ""
            receipt = personal_data.erase(
                connection,
                address,
                ids,
                entity=belongs,
                by=name,
                reason=reason,
                listed_in=listed_in,
                owned_stores=owned_stores(),
            )
            tell_files_left(receipt.files_left)
            _print_receipt(receipt, json=json)
            raise typer.Exit(1 if receipt.left or receipt.events_left else 0)
        data = personal_data.export(connection, address, ids, settings, entity=belongs, hidden=hidden_of)
    if export:
        _write(export, data, settings)
        typer.echo(f"{messages(len(ids))} written to {export}", err=json)
    if json:
        print_json(data)
    elif not export:
        for line in personal_data.readable(data):
            typer.echo("\n".join(safe(part) for part in line.split("\n")))


def _settings() -> Settings:
    from outbox_mail.settings import Settings, load_settings

    try:
        return load_settings()
    except ConfigurationError:
        # Those of a worker may not be at hand here. Then mails are told by their parameters alone.
        return Settings.model_construct()


def _print_receipt(receipt: Receipt, *, json: bool) -> None:
    if json:
        print_json(receipt)
        return
    if receipt.left and not (receipt.messages or receipt.events):
        console().print("Nothing was erased yet.")
    else:
        _print_figures(receipt)
    for id_, problem in receipt.left.items():
        typer.echo(f"{id_}: {problem}", err=True)
    if receipt.events_left:
        typer.echo(f"{receipt.events_left} events still wait for a destination: run this again later", err=True)


def _print_figures(receipt: Receipt) -> None:
    console().print(
        fields(
            [
                ("receipt", receipt.number),
                ("erased", f"{receipt.erased_at:%Y-%m-%d %H:%M:%S} UTC"),
                ("messages", f"{receipt.messages:,}"),
                ("events", f"{receipt.events:,}"),
            ]
        )
    )


def _write(folder: Path, data: Mapping[str, Any], settings: Settings) -> None:
    from outbox_mail.operations.privacy.personal_data import readable

    try:
        folder.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise UsageError("--export", f"{folder}: {error.strerror}", "Name a new folder") from None
    (folder / "person.json").write_text(one_line_json(data) + "\n", encoding="utf-8")
    (folder / "person.txt").write_text("\n".join(readable(data)) + "\n", encoding="utf-8")
    for message in data["messages"]:
        _write_attachments(folder / "attachments" / str(message["id"]), message.get("attachments", ()), settings)


def _write_attachments(folder: Path, attachments: Sequence[Mapping[str, Any]], settings: Settings) -> None:
    """Those that the outbox owns. Others are the application's, which knows whose they are."""
    from outbox_mail.mail.attachments.deserialize import refs_from_json
    from outbox_mail.runtime.wiring import compose_stores

    for number, attachment in enumerate(attachments, 1):
        if attachment.get("owned") is not True:
            continue
        try:
            for loaded in compose_stores(settings).load(refs_from_json([attachment])):
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                (folder / f"{number}-{Path(loaded.filename).name}").write_bytes(loaded.data)
        except (AttachmentError, ConfigurationError) as error:
            typer.echo(f"{folder.name}: an attachment is missing: {error}", err=True)
