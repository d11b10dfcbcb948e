"""The preview and the receipt of a person's erasure, and their wording in the CLI and the console."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from outbox_mail.operations.privacy.ownership import Candidate
from outbox_mail.text import format_quantity

UNROUTED_EVENTS_REMEDY: Final = (
    "If you have no destinations, unset OUTBOX_MAIL_DESTINATIONS and erase while a worker is running"
)
_DEFAULT_REMEDY: Final = "Repeat the erasure after any pending messages have been sent or cancelled, or edit the rows"
_REMEDIES: Final = {
    **dict.fromkeys(
        ("email_messages", "email_messages_archive"),
        "Delete finished emails with outbox-mail erase ID, and repeat the erasure after pending ones have been sent",
    ),
    **dict.fromkeys(
        ("outbox_journal", "email_template_versions", "email_template_activations"),
        "Repeat the erasure as the owner of the tables",
    ),
    "email_files_to_remove": "Repeat the erasure after retention has deleted the attachment files",
    "outbox_events": f"{_DEFAULT_REMEDY}. {UNROUTED_EVENTS_REMEDY}",
    "outbox_event_routes": "Repeat the erasure after the backfill has finished",
}


@dataclass(frozen=True, slots=True)
class ErasureReceipt:
    """A receipt that confirms the erasure of a person's data.

    The receipt contains no personal data, so it is safe to keep. Unless the erasure was refused, its
    number is also recorded in the audit log.
    """

    number: str
    erased_at: datetime
    messages: int
    events: int
    left: Mapping[UUID, str]
    """The messages that prevented the erasure, with the reason for each."""
    events_left: int
    """The number of undelivered events that prevented the erasure."""
    files_left: int = 0
    """The number of attachment files that were not deleted because the application, not the outbox, stored them."""
    remaining: Mapping[str, int] = field(default_factory=dict)
    """The number of rows that still contain the address, by table. It comes from a search after the erasure."""
    messages_redacted: int = 0
    """The number of other people's emails in which the address was replaced."""
    events_redacted: int = 0
    """The number of other entities' events in which the address was replaced."""
    refused: bool = False
    """Whether nothing was erased, because records are undecided or awaiting delivery."""
    suppression: str | None = None
    """The reason for which the address was suppressed. The suppression was removed, unless the erasure was refused."""
    linked: Sequence[UUID] = ()
    """See ``ErasurePreview.linked``."""
    occurrences: Sequence[str] = ()
    """The table, column and id of each place in which the search after the erasure found the address."""
    events_unrouted: int = 0
    """See ``ErasurePreview.events_unrouted``."""
    undecided: Sequence[Candidate] = ()
    """The records that prevented the erasure, because the operator has not said whose they are."""
    kept: int = 0
    """See ``ErasurePreview.kept``."""
    files_queued: int = 0
    """The number of attachment files that retention deletes after its grace period."""
    messages_cancelled: int = 0
    """The number of scheduled emails that were cancelled, even if the erasure was then refused."""
    messages_postponed: int = 0
    """See ``ErasurePreview.messages_postponed``."""
    unsubscribed: Sequence[str] = ()
    """The categories that the person had left. These choices were removed, unless the erasure was refused."""

    @property
    def is_complete(self) -> bool:
        """Whether the address and the person's records are gone from the database."""
        return not (self.refused or self.remaining or self.messages_postponed)


@dataclass(frozen=True, slots=True)
class ErasurePreview:
    """The changes that erasing a person's data would make."""

    ids: Sequence[UUID]
    """The person's own emails."""
    messages: int
    """The number of those emails that are finished, or scheduled for the person alone."""
    messages_left: int
    """The number of due emails, shared ones included, that must finish first."""
    events: int
    events_left: int
    mentions: Mapping[str, int]
    """The number of rows that contain the address, by table."""
    messages_redacted: int
    """The number of other people's emails from which the address would be removed."""
    events_redacted: int
    """The number of other entities' finished events in which the address would be replaced."""
    suppression: str | None = None
    """The reason for which the address is suppressed. Erasure removes the suppression."""
    linked: Sequence[UUID] = ()
    """The originals and copies of the person's resent emails that went to another address.

    They are kept, because that address may belong to someone else.
    """
    messages_shared: int = 0
    """The number of emails to delete that have several recipients."""
    events_unrouted: int = 0
    """The number of events to erase that have not been routed, because no destination is registered."""
    others_left: int = 0
    """The number of other people's emails and events that keep the address, because they are awaiting delivery."""
    undecided: Sequence[Candidate] = ()
    """The entities and single records for which the operator must say whether they are the person's."""
    kept: int = 0
    """The number of linked entities and single records that the operator's choice leaves in place."""
    messages_cancelled: int = 0
    """The number of emails that are scheduled for the person alone."""
    messages_postponed: int = 0
    """The number of the person's records that are scheduled emails to other addresses. They stay until finished."""
    accounts: Sequence[str] = ()
    """The accounts whose data would change, if the erasure is not limited to one."""
    unsubscribed: Sequence[str] = ()
    """The categories that the person has left, such as ``offers`` or ``acme/offers``. Erasure removes these choices."""

    @property
    def refused(self) -> bool:
        """Whether the erasure would be refused, because records are undecided or awaiting delivery."""
        return bool(self.undecided or self.messages_left or self.events_left)


def describe_preview(preview: ErasurePreview) -> Iterator[str]:
    """Yield the sentences that an operator must read before confirming an erasure."""
    if preview.messages_left or preview.events_left:
        yield _describe_refusal(preview.messages_left, preview.events_left)
    if preview.accounts:
        yield f"Erasure covers every account that has this person's data: {', '.join(preview.accounts)}"
    if preview.messages_cancelled:
        yield f"Erasure cancels {format_quantity(preview.messages_cancelled, 'scheduled email')}"
    yield from _describe_postponed_emails(preview)
    if preview.suppression:
        yield f"Erasure removes the {_name_suppression(preview.suppression)}, so the address can receive email again"
    for category in preview.unsubscribed:
        yield f"Erasure removes the choice to unsubscribe from {category}, so the address can receive it again"
    if preview.messages_shared:
        emails = format_quantity(preview.messages_shared, "email")
        yield f"Erasure deletes {emails} with several recipients, including the other recipients' delivery feedback"
    if preview.events_unrouted:
        yield describe_unrouted_events(preview.events_unrouted)
    if preview.others_left:
        others = format_quantity(preview.others_left, "other message")
        yield f"The address will remain in {others} awaiting delivery. Repeat the erasure after delivery"
    yield from _describe_linked_emails(preview.linked)
    yield from _describe_kept_records(preview)


def describe_unrouted_events(count: int) -> str:
    """Return the warning for events that are erased before any destination is registered."""
    return f"No destination is registered, so after erasure {format_quantity(count, 'event')} will never be delivered"


def describe_queued_files(count: int) -> str:
    """Return the notice that an erased email's files are not deleted immediately."""
    return (
        f"{format_quantity(count, 'attachment file')} will remain for at least another hour. "
        "Retention then deletes each file that no other email uses"
    )


def describe_receipt(receipt: ErasureReceipt) -> Iterator[str]:
    """Yield a sentence for the suppression, each choice to unsubscribe, and everything that the erasure left."""
    if receipt.undecided:
        yield describe_undecided(len(receipt.undecided))
        return
    if receipt.messages_cancelled:
        yield f"Erasure cancelled {format_quantity(receipt.messages_cancelled, 'scheduled email')}"
    yield from _describe_postponed_emails(receipt)
    if receipt.refused:
        yield _describe_refusal(len(receipt.left), receipt.events_left)
        if receipt.suppression:
            yield f"The {_name_suppression(receipt.suppression)} still applies. Erasure will remove it"
        for category in receipt.unsubscribed:
            yield f"The choice to unsubscribe from {category} still applies. Erasure will remove it"
        return
    if receipt.suppression:
        yield f"The {_name_suppression(receipt.suppression)} was removed, so the address can receive email again"
    for category in receipt.unsubscribed:
        yield f"The choice to unsubscribe from {category} was removed, so the address can receive it again"
    if receipt.files_queued:
        yield describe_queued_files(receipt.files_queued)
    if receipt.events_unrouted:
        yield describe_unrouted_events(receipt.events_unrouted)
    yield from _describe_linked_emails(receipt.linked)
    yield from _describe_kept_records(receipt)
    yield from describe_remaining_rows(receipt.remaining)
    yield from (f"Found in {place}" for place in receipt.occurrences)


def describe_remaining_rows(remaining: Mapping[str, int]) -> list[str]:
    """Return a message with a remedy for each table that still contains the address after an erasure."""
    return [
        f"The address remains in {format_quantity(count, 'row')} of {table}. {_REMEDIES.get(table, _DEFAULT_REMEDY)}"
        for table, count in remaining.items()
    ]


def describe_undecided(count: int) -> str:
    """Return the sentence that introduces the records that need the operator's choice."""
    return f"{format_quantity(count, 'linked record')} may belong to this person or to someone else"


def _describe_postponed_emails(report: ErasurePreview | ErasureReceipt) -> Iterator[str]:
    if report.messages_postponed:
        yield (
            f"The person's records include {format_quantity(report.messages_postponed, 'scheduled email')} to other "
            "addresses, which erasure keeps. Repeat the erasure after delivery or cancellation"
        )


def _describe_kept_records(report: ErasurePreview | ErasureReceipt) -> Iterator[str]:
    if report.kept:
        records = format_quantity(report.kept, "linked record")
        yield f"As you chose, erasure keeps {records} and removes only the address"


def _describe_refusal(messages: int, events: int) -> str:
    counts = []
    if messages:
        counts.append(format_quantity(messages, "message"))
    if events:
        counts.append(format_quantity(events, "event"))
    refusal = (
        f"Erasure is blocked by {' and '.join(counts)} awaiting delivery. "
        "Wait for delivery, or cancel the messages and skip the events, and then try again"
    )
    if events:
        refusal += f". {UNROUTED_EVENTS_REMEDY}"
    return refusal


def _name_suppression(reason: str) -> str:
    return f"suppression ({reason.replace('_', ' ')})"


def _describe_linked_emails(ids: Sequence[UUID]) -> Iterator[str]:
    for id_ in ids:
        yield (
            f"The email {id_} is kept. A resend links it to this person, but it went to another address. "
            "If it is about this person, delete it with outbox-mail erase"
        )
