"""The ``outbox-mail feedback`` commands."""

import sys
from dataclasses import asdict
from typing import Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import connect_database
from outbox_mail.cli.error_reporting import INVALID_DATA, report_exception
from outbox_mail.cli.help_groups import SectionedHelpGroup
from outbox_mail.cli.output import print_json
lazy from outbox_mail.mail.feedback.reports import MAX_REPORT_BYTES, InvalidReportError, parse_report
lazy from outbox_mail.operations.feedback.reports import ReportResult, record_report

app = typer.Typer(
    name="feedback",
    help="Record bounces and complaints that arrive by email.",
    cls=SectionedHelpGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
def report(
    recipient: Annotated[
        str, typer.Option(help="The address to which the report was delivered. Default: read from its headers.")
    ] = "",
    json: options.Json = False,
) -> None:
    """Record one bounce (DSN) or complaint (ARF) from standard input.

    A report is recorded only if it names an email in the outbox and one of its recipients.

    Exits with 0 if the report was recorded or ignored, and with 65 if it is malformed or larger than 64 MiB. Exits
    with 75 after any other error, even a wrong option, so that the mail server tries again later.
    """
    try:
        result = _record_standard_input(recipient)
    except InvalidReportError as error:
        report_exception(error)
        raise typer.Exit(INVALID_DATA) from None
    if json:
        print_json(asdict(result))
    elif result.ignored:
        typer.echo(f"Ignored: {result.ignored}.")
    else:
        typer.echo(f"Feedback for {result.message_id}: {result.stored} recorded, {result.duplicates} already known.")


def _record_standard_input(recipient: str) -> ReportResult:

    parsed = parse_report(sys.stdin.buffer.read(MAX_REPORT_BYTES + 1), recipient)
    if parsed is None:
        return ReportResult(ignored="the email is not a bounce or complaint")
    with connect_database() as connection:
        return record_report(connection, parsed)
