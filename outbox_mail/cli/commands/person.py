"""The ``person`` command, which exports or erases personal data."""

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer
lazy from psycopg import Connection

from outbox_mail.cli import options
from outbox_mail.cli.commands.actions import confirm
from outbox_mail.cli.commands.erase import warn_leftover_files
from outbox_mail.cli.environment import connect_database, read_owned_attachment_stores, read_setting
from outbox_mail.cli.output import (
    build_field_grid,
    create_console,
    escape_control_characters,
    format_message_count,
    print_json,
)
from outbox_mail.cli.parsing import get_operator_name, parse_entity
from outbox_mail.cli.suggestions import check_owners
from outbox_mail.errors import ConfigurationError, NotFoundError, UsageError
from outbox_mail.text import format_quantity
lazy from outbox_mail.operations.filters import validate_account_name
lazy from outbox_mail.operations.privacy import erasure_plan, personal_data
lazy from outbox_mail.operations.privacy.erasure_plan import ErasurePlan
lazy from outbox_mail.operations.privacy.erasure_reports import (
    ErasurePreview,
    ErasureReceipt,
    describe_preview,
    describe_receipt,
    describe_undecided,
)
lazy from outbox_mail.operations.privacy.export_files import generate_export_files
lazy from outbox_mail.operations.privacy.final_check import find_occurrences
lazy from outbox_mail.operations.privacy.ownership import Candidate, refuse_mismatch
lazy from outbox_mail.settings import Settings, load_settings


def person(
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The person's email address.")],
    *,
    entity_: Annotated[
        str | None, typer.Option("--entity", help="Include the emails and events of this entity, such as customer:7.")
    ] = None,
    account: Annotated[
        str | None, typer.Option(help="Limit the export or erasure to this account's data. Default: all accounts.")
    ] = None,
    owns: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Say which of the linked records in the preview are the person's: all, none, or a name such as "
            "order:42. Can be repeated. Name the --entity to confirm one that seems to be someone else's.",
        ),
    ] = None,
    export: Annotated[
        Path | None,
        typer.Option(
            help="Export the data to this new directory as person.txt and person.json, with any attachments "
            "that the outbox owns."
        ),
    ] = None,
    erase: Annotated[
        bool,
        typer.Option("--erase", help="Erase the person's data and print a receipt that contains no personal data."),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what --erase would erase, without changing anything.")
    ] = False,
    by: options.OperatorName = None,
    reason: options.OptionalReason = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Show, export or erase the data stored about a person.

    For single emails, use erase. For an entity's events only, use events forget.

    Archived emails are included. Other recipients of the same emails are counted but not named, and sensitive
    parameters stay hidden. From other people's emails and events, erasure removes only the address. Erasure also
    removes any suppression, unsubscribe link and choice to unsubscribe. Email that is scheduled for the person alone is
    cancelled. Nothing is erased while a linked record needs --owns, or while one of the person's events or due emails
    is awaiting delivery. The command exits with 0 only if the data is gone. Encrypted parameters and attachment files
    are not searched.

    With --account, the address stays in other accounts' data, in the audit log and in a global suppression.
    """
    if export and (erase or dry_run):
        option = "--erase" if erase else "--dry-run"
        raise UsageError(option, "cannot be combined with --export", "Export and review the data first, then erase it")
    related_entity = parse_entity(entity_)
    name = get_operator_name(by)
    settings = _load_settings_or_defaults()
    validate_account_name(account)
    if related_entity and account is None:
        with connect_database() as connection:
            check_owners(erasure_plan.find_person_entity_owners(connection, related_entity))
    if not erase and not dry_run:
        _show_or_export(
            address,
            related_entity,
            settings,
            account=account,
            owns=owns or (),
            export=export,
            json=json,
        )
        return
    with connect_database() as connection:
        plan = erasure_plan.plan_erasure(
            connection, address, related_entity, owns=owns or (), on_mismatch=refuse_mismatch, account=account
        )
        preview = plan.preview
        # Text that only resembles the address is not in the plan, but the receipt must report it.
        _require_data(
            preview.ids or preview.mentions or related_entity or find_occurrences(connection, address, account)
        )
        if dry_run:
            _print_preview(preview, json=json)
        else:
            _confirm_and_erase(connection, plan, by=name, reason=reason, yes=yes, json=json)


def _confirm_and_erase(
    connection: Connection[Any], plan: ErasurePlan, *, by: str, reason: str | None, yes: bool, json: bool
) -> None:
    """Apply the plan, print the receipt and exit. The status is 0 only if the erasure is complete."""
    if not yes and not plan.preview.undecided:
        _print_notices(describe_preview(plan.preview))
        confirm(f"erase {_describe_scope(plan.preview)}?")
    receipt = erasure_plan.apply_erasure(
        connection,
        plan,
        by=by,
        reason=reason,
        erasure_log_path=read_setting("OUTBOX_MAIL_ERASURE_LIST") or "",
        owned_stores=read_owned_attachment_stores(),
    )
    warn_leftover_files(receipt.files_left)
    _print_receipt(receipt, json=json)
    raise typer.Exit(0 if receipt.is_complete else 1)


def _show_or_export(
    address: str,
    entity: tuple[str, str] | None,
    settings: Settings,
    *,
    account: str | None,
    owns: Sequence[str],
    export: Path | None,
    json: bool,
) -> None:

    with connect_database() as connection:
        ids = personal_data.find_messages_for_person(connection, address, entity, account)
        data = personal_data.export_personal_data(
            connection, address, ids, settings, entity=entity, owns=owns, on_mismatch=refuse_mismatch, account=account
        )
        _require_data(ids or data["mentions"] or entity or _report_doubtful_text(connection, address, account))
        if export and data["undecided"]:
            typer.echo("Nothing was exported yet.", err=True)
            plan = erasure_plan.plan_erasure(connection, address, entity, owns=owns, account=account)
            _print_undecided(plan.preview.undecided, err=True)
            raise typer.Exit(1)
        if export:
            _write_export(connection, export, data, settings)
            emails = format_quantity(len(data["messages"]), "email")
            events = format_quantity(len(data["events"]), "event")
            typer.echo(f"Exported {emails} and {events} to {export}", err=json)
    if json:
        print_json(data)
    elif not export:
        for line in personal_data.format_personal_data_export(data):
            typer.echo("\n".join(escape_control_characters(part) for part in line.split("\n")))


def _require_data(evidence: object) -> None:
    if not evidence:
        raise NotFoundError("address: no data is stored for this address. Check the spelling")


def _report_doubtful_text(connection: Connection[Any], address: str, account: str | None) -> bool:
    """Print the places where text resembles the address, and return whether there are any."""
    places = find_occurrences(connection, address, account)
    _print_notices(f"Text that may be this address is in {place.describe()}" for place in places)
    return bool(places)


def _load_settings_or_defaults() -> Settings:

    try:
        return load_settings()
    except ConfigurationError:
        # The templates alone are enough to tell which parameters are sensitive.
        locations = (read_setting("OUTBOX_MAIL_TEMPLATES") or "templates").split(",")
        return Settings.model_construct(templates=tuple(each.strip() for each in locations if each.strip()))


def _describe_scope(preview: ErasurePreview) -> str:
    scope = format_message_count(preview.messages)
    if preview.events:
        scope += f" and the data of {format_quantity(preview.events, 'event')}"
    if preview.messages_redacted or preview.events_redacted:
        scope += f", and remove the address from {_describe_redactions(preview)}"
    return scope


def _describe_redactions(counts: ErasurePreview | ErasureReceipt) -> str:
    emails = format_quantity(counts.messages_redacted, "email")
    events = format_quantity(counts.events_redacted, "event")
    return f"{emails} and {events} of other people"


def _print_notices(notices: Iterable[str], *, err: bool = True) -> None:
    for notice in notices:
        typer.echo(escape_control_characters(f"{notice}."), err=err)


def _print_undecided(candidates: Sequence[Candidate], *, err: bool) -> None:

    typer.echo(f"{describe_undecided(len(candidates))}:", err=err)
    for candidate in candidates:
        typer.echo(f"  {escape_control_characters(candidate.name)}", err=err)
        for text in filter(None, (candidate.description, candidate.warning)):
            lines = textwrap.fill(escape_control_characters(text), 72, break_on_hyphens=False)
            typer.echo(textwrap.indent(lines, " " * 6), err=err)
    if any(candidate.may_be_shared for candidate in candidates):
        typer.echo("Add --owns NAME for each one that is the person's, or --owns none.", err=err)
    else:
        typer.echo("Add --owns NAME for each one that is the person's, --owns all or --owns none.", err=err)


def _print_preview(preview: ErasurePreview, *, json: bool) -> None:

    if json:
        # Scripts expect "messages" to include the ones that are awaiting delivery.
        print_json(asdict(preview) | {"messages": len(preview.ids), "refused": preview.refused})
        return
    if preview.refused:
        typer.echo("This would erase nothing yet.")
    else:
        typer.echo(f"This would erase {_describe_scope(preview)}.")
    _print_notices(describe_preview(preview), err=False)
    if preview.undecided:
        _print_undecided(preview.undecided, err=False)


def _print_receipt(receipt: ErasureReceipt, *, json: bool) -> None:

    if json:
        print_json(asdict(receipt) | {"left": {str(id_): problem for id_, problem in receipt.left.items()}})
        return
    if receipt.refused:
        create_console().print("Nothing was erased yet.")
    else:
        _print_erasure_totals(receipt)
    if receipt.undecided:
        _print_undecided(receipt.undecided, err=True)
        return
    if receipt.messages_redacted or receipt.events_redacted:
        typer.echo(f"The address was removed from {_describe_redactions(receipt)}.")
    _print_notices(describe_receipt(receipt), err=not receipt.is_complete)
    _print_notices(f"{id_}: {problem}" for id_, problem in receipt.left.items())


def _print_erasure_totals(receipt: ErasureReceipt) -> None:
    create_console().print(
        build_field_grid(
            [
                ("receipt", receipt.number),
                ("erased" if receipt.is_complete else "partly erased", f"{receipt.erased_at:%Y-%m-%d %H:%M:%S} UTC"),
                ("messages", f"{receipt.messages:,}"),
                ("events", f"{receipt.events:,}"),
            ]
        )
    )


def _write_export(connection: Connection[Any], folder: Path, data: Mapping[str, Any], settings: Settings) -> None:

    try:
        folder.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise UsageError(
            "--export", f"{folder}: {error.strerror}", "Choose a new directory in a writable location"
        ) from None
    files = generate_export_files(data, settings, lambda warning: typer.echo(warning, err=True), connection=connection)
    for name, content in files:
        (folder / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
