"""Options shared by several commands."""

from typing import Annotated

import typer

from outbox_mail.operations.filter_fields import ACCOUNT, ENTITY

Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Addresses = Annotated[
    list[str] | None,
    typer.Option(
        "--to",
        help="Filter by recipient address (to, cc or bcc). May be repeated. Pass '-' to read a list from "
        "standard input.",
    ),
]
AccountFilter = Annotated[str | None, typer.Option(ACCOUNT.option, help=ACCOUNT.help)]
Entity = Annotated[str | None, typer.Option(ENTITY.option, help=ENTITY.help)]
Since = Annotated[
    str | None,
    typer.Option(
        help="Select only messages created since this time. Give an age (15m, 2h, 7d), a local time "
        "(09:30), or a timestamp (2026-07-01T09:30, UTC by default)."
    ),
]
Until = Annotated[str | None, typer.Option(help="Select only messages created before this time.")]
FailedSince = Annotated[str | None, typer.Option(help="Select only messages that failed since this time.")]
FailedUntil = Annotated[str | None, typer.Option(help="Select only messages that failed before this time.")]
SentSince = Annotated[str | None, typer.Option(help="Select only messages sent since this time.")]
SentUntil = Annotated[str | None, typer.Option(help="Select only messages sent before this time.")]
OperatorName = Annotated[
    str | None, typer.Option(help="The operator name to record in the audit log. Default: your user name.")
]
Reason = Annotated[str, typer.Option(help="The reason to record in the audit log. Omit personal data.")]
ActionReason = Annotated[
    str | None,
    typer.Option(
        "--reason", help="The reason to record in the audit log. Omit personal data. Required unless --dry-run is set."
    ),
]
OptionalReason = Annotated[
    str | None, typer.Option("--reason", help="The reason to record in the audit log. Omit personal data.")
]
Rate = Annotated[float | None, typer.Option(help="Process at most this many messages per second. Default: unlimited.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Summarise the affected messages without changing them.")]
CanaryFirst = Annotated[
    bool,
    typer.Option(
        "--first",
        help="Requeue the oldest message, and the rest only if it is sent within a minute.",
    ),
]
Force = Annotated[bool, typer.Option("--force", help="Accept a name that is unknown or looks misspelt.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]
