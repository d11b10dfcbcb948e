"""The ``restored`` command."""

from collections.abc import Iterator
from typing import Final

from outbox_mail.cli import options
from outbox_mail.cli.environment import connect_database
from outbox_mail.cli.output import create_console, escape_control_characters, print_json
from outbox_mail.cli.parsing import get_operator_name
lazy from outbox_mail.operations.restore import SKIPPED_NUMBERS, RestoreReport, prepare_restored_database

_TIMEOUT_SECONDS: Final = 3600.0
"""One statement updates every entity, of which there may be millions."""
_REMAINING_STEPS: Final = (
    (
        "Advance your application's own id sequences. If outbox-mail stores your attachments, set "
        "OUTBOX_MAIL_RETENTION_ORPHAN_DAYS=0. Then start the application and the services, and wait three minutes."
    ),
    "Reapply the erasures (erase --again), suppressions and unsubscribes (suppressions import) since the backup.",
    "Repeat what operators have done since the backup. For fewer duplicates, cancel what was sent (cancel --sent-ids).",
)


def restored(by: options.OperatorName = None, json: options.Json = False) -> None:
    """Prepare a database that was restored from a backup.

    Pauses email and events, skips the event numbers that may have been used since the backup, and marks the unsent
    events as possibly sent. The destination of each Sync gets a pause of its own, which resume all does not end. Then
    prints what is left to do. Run it before you start your application and the services. It is safe to run again.
    """
    with connect_database(response_timeout_seconds=_TIMEOUT_SECONDS) as connection:
        report = prepare_restored_database(connection, by=get_operator_name(by))
    if json:
        print_json(report)
        return
    console = create_console()
    for line in _describe_report(report):
        console.print(escape_control_characters(line), soft_wrap=True)


def _describe_report(report: RestoreReport) -> Iterator[str]:
    yield "Email and events are paused until they are resumed."
    for name, hold in (*report.kept_pauses.items(), *report.kept_sync_pauses.items()):
        yield (
            f"The backup has its own pause of {name}, by {hold.held_by}: {hold.reason}. "
            "It is kept without an end time, so resume it when its cause is gone."
        )
    yield f"Entities whose next {SKIPPED_NUMBERS:,} event numbers were skipped: {report.entities:,}"
    yield f"Unsent events that were marked as possibly sent: {report.marked_events:,}"
    yield ""
    yield 'Continue with the runbook "A backup was restored":'
    for number, step in enumerate(_REMAINING_STEPS, start=2):
        yield f"{number}. {step}"
    yield "5. Resume delivery:" if report.resume_commands else "5. Delivery stays paused, as it was in the backup."
    for command in report.resume_commands:
        yield f"     {command}"
    if report.sync_resume_commands:
        yield (
            "   The destination of each Sync stays paused, because its records may be newer than the restored rows. "
            'Compare them with preview(repair=True), as in "Check the records of a Sync", and only then resume it:'
        )
    for command in report.sync_resume_commands.values():
        yield f"     {command}"
    yield "6. When the backlog is delivered, repeat each erasure of a person or an account since the backup."
