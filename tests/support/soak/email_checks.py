"""Reconcile the enqueued emails with the table and with what the providers accepted."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import Any, Final
from uuid import UUID

from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.testing.sink import AcceptedEmail
from tests.support.soak.email_producer import EnqueuedEmails
from tests.support.soak.recipients import REJECTIONS

MAX_REJECTIONS: Final = 10
"""Maximum number of times the service may try a bad recipient."""
_EXPECTED_ERRORS: Final = {
    "refused": {"recipients_refused"},
    **{kind: {"recipients_refused"} for kind in REJECTIONS},
    "poison": {"poison"},
    "broken": {"parameter_missing"},
    "broken_ordered": {"parameter_missing"},
    # An at-most-once email is not retried after a crash.
    "at_most_once": {"outcome_unknown"},
}
_MAX_DETAILS: Final = 20
"""Maximum number of violations that are described individually."""
_Violation = tuple[str, UUID]


@dataclass(frozen=True, slots=True)
class EmailRow:
    """The final state of one email."""

    status: str
    error_code: str | None
    unknown: int = 0
    """Number of attempts with an unknown outcome, such as an expired lease or a lost reply."""
    rejections: int = 0
    """Number of times the SMTP server rejected the address, for an email in a run of bad recipients."""


@dataclass(slots=True)
class EmailSummary:
    """Email counts, named as in the JSON report. Every field before ``copies`` must be 0."""

    lost: int = 0
    """Committed, but neither SENT nor FAILED with the error expected for its kind."""
    sent_but_unrecorded: int = 0
    """Accepted by a provider, but not SENT. An at-most-once email may be FAILED ``outcome_unknown``."""
    recorded_but_unsent: int = 0
    readers_without_mail: int = 0
    """SENT, but one of its valid recipients received nothing."""
    rolled_back_but_mailed: int = 0
    cancelled_but_mailed: int = 0
    """Accepted by a provider, although a committed transaction reported it as cancelled."""
    copies_of_at_most_once: int = 0
    copies_without_need: int = 0
    """Emails with more duplicates than attempts with an unknown outcome."""
    wrong_order: int = 0
    """Emails accepted before their predecessor with the same ordering key."""
    healthy_marked_poison: int = 0
    poison_not_detected: int = 0
    """Poison emails that did not end FAILED ``poison``."""
    retried_too_often: int = 0
    """Emails whose bad recipient was tried more than ``MAX_REJECTIONS`` times."""
    wrong_provider: int = 0
    """Emails accepted by a provider that their route does not allow."""

    copies: int = 0
    """Total number of duplicates."""
    committed: int = 0
    sent: int = 0
    failed: dict[str, int] = field(default_factory=dict)
    """Counts by error code."""
    accepted: int = 0
    rolled_back: int = 0
    cancelled: int = 0
    cancelled_too_late: int = 0
    details: list[str] = field(default_factory=list)
    """Descriptions of the first violations."""

    def find_violations(self) -> dict[str, int]:
        """Return the counts that must be 0 but are not."""
        names = list(self.as_json())
        return {name: count for name in names[: names.index("copies")] if (count := getattr(self, name))}

    def as_json(self) -> dict[str, Any]:
        """Return all fields as a JSON object."""
        return asdict(self)


def _parse_id(email: AcceptedEmail) -> UUID:
    return UUID(email.message_id.strip("<>").partition("@")[0])


def count_deliveries(accepted: Sequence[AcceptedEmail]) -> Counter[UUID]:
    """Return each email's highest delivery count for any recipient. One email may take several SMTP transactions."""
    per_recipient = Counter((_parse_id(email), recipient) for email in accepted for recipient in email.recipients)
    highest: Counter[UUID] = Counter()
    for (id_, _), count in per_recipient.items():
        highest[id_] = max(highest[id_], count)
    return highest


def check_emails(
    enqueued: EnqueuedEmails, rows: dict[UUID, EmailRow], by_provider: Mapping[str, Sequence[AcceptedEmail]]
) -> EmailSummary:
    """Check the email guarantees.

    ``rows`` is the whole table. ``by_provider`` lists the emails that each provider accepted, in order.
    """
    accepted = [email for emails in by_provider.values() for email in emails]
    ids = [_parse_id(email) for email in accepted]
    counts = count_deliveries(accepted)
    # An in-doubt transaction committed if its rows exist.
    kinds = enqueued.committed | {id_: kind for id_, kind in enqueued.in_doubt.items() if id_ in rows}
    stopped = {id_ for id_ in enqueued.stopped if id_ in rows and rows[id_].error_code == APPLICATION_CANCEL_CODE}
    result = EmailSummary(
        committed=len(kinds),
        rolled_back=len(enqueued.rolled_back),
        cancelled=len(enqueued.cancelled),
        cancelled_too_late=len(enqueued.stopped - enqueued.cancelled),
        sent=sum(row.status == "SENT" for row in rows.values()),
        failed=dict(Counter(row.error_code or "" for row in rows.values() if row.status == "FAILED")),
        accepted=len(ids),
        copies=sum(counts.values()) - len(counts),
    )
    for name, id_ in (
        *_check_outcomes(kinds, rows, counts, stopped),
        *_check_acceptances(kinds, rows, counts, stopped),
        *_check_cancellations(enqueued, stopped, counts),
        *_check_recipients(enqueued, rows, accepted),
        *_check_isolation(kinds, rows),
        *_check_providers(enqueued, by_provider),
        *_check_ordering(enqueued, ids),
    ):
        setattr(result, name, getattr(result, name) + 1)
        if len(result.details) < _MAX_DETAILS:
            result.details.append(f"{name}: {id_} {kinds.get(id_)} {rows.get(id_)} accepted {counts[id_]} times")
    return result


def _check_outcomes(
    kinds: Mapping[UUID, str], rows: Mapping[UUID, EmailRow], counts: Counter[UUID], stopped: set[UUID]
) -> Iterator[_Violation]:
    for id_, kind in kinds.items():
        row = rows.get(id_)
        if row is None or not (id_ in stopped or _is_expected_outcome(row, kind)):
            yield "lost", id_
        if kind == "at_most_once" and counts[id_] > 1:
            yield "copies_of_at_most_once", id_


def _check_acceptances(
    kinds: Mapping[UUID, str], rows: Mapping[UUID, EmailRow], counts: Counter[UUID], stopped: set[UUID]
) -> Iterator[_Violation]:
    for id_, row in rows.items():
        if row.status == "SENT" and not counts[id_]:
            yield "recorded_but_unsent", id_
        if counts[id_] > 1 + row.unknown:
            yield "copies_without_need", id_
    for id_ in counts:
        if (stored := rows.get(id_)) is None:
            yield "rolled_back_but_mailed", id_
        elif id_ in stopped and stored.unknown:
            continue  # The application stopped the retry after an attempt whose outcome was lost.
        elif stored.status != "SENT" and not (
            kinds.get(id_) == "at_most_once" and stored.error_code == "outcome_unknown"
        ):
            yield "sent_but_unrecorded", id_


def _check_cancellations(enqueued: EnqueuedEmails, stopped: set[UUID], counts: Counter[UUID]) -> Iterator[_Violation]:
    # Only the table shows whether an in-doubt cancellation committed.
    for id_ in enqueued.cancelled - (enqueued.cancellations_in_doubt - stopped):
        if counts[id_]:
            yield "cancelled_but_mailed", id_


def _check_recipients(
    enqueued: EnqueuedEmails, rows: Mapping[UUID, EmailRow], accepted: Sequence[AcceptedEmail]
) -> Iterator[_Violation]:
    served: dict[UUID, set[str]] = defaultdict(set)
    for email in accepted:
        served[_parse_id(email)].update(email.recipients)
    for id_, recipients in enqueued.recipients.items():
        if id_ in rows and rows[id_].status == "SENT" and not recipients <= served[id_]:
            yield "readers_without_mail", id_


def _check_isolation(kinds: Mapping[UUID, str], rows: Mapping[UUID, EmailRow]) -> Iterator[_Violation]:
    for id_, row in rows.items():
        marked = (row.status, row.error_code) == ("FAILED", "poison")
        if marked != (kinds.get(id_) == "poison"):
            yield "healthy_marked_poison" if marked else "poison_not_detected", id_
        if row.rejections > MAX_REJECTIONS:
            yield "retried_too_often", id_


def _check_providers(
    enqueued: EnqueuedEmails, by_provider: Mapping[str, Sequence[AcceptedEmail]]
) -> Iterator[_Violation]:
    for provider, emails in by_provider.items():
        for id_ in map(_parse_id, emails):
            if enqueued.providers.get(id_, provider) != provider:
                yield "wrong_provider", id_


def _check_ordering(enqueued: EnqueuedEmails, ids: Sequence[UUID]) -> Iterator[_Violation]:
    first_index = {id_: index for index, id_ in reversed(list(enumerate(ids)))}
    for key_ids in enqueued.ordered.values():
        for earlier, later in pairwise(id_ for id_ in key_ids if id_ in first_index):
            if first_index[later] < first_index[earlier]:
                yield "wrong_order", later


def _is_expected_outcome(row: EmailRow, kind: str) -> bool:
    """Return whether the row's state is correct for this kind of email."""
    if row.status == "FAILED":
        return row.error_code in _EXPECTED_ERRORS.get(kind, ())
    return row.status == "SENT" and (kind == "at_most_once" or kind not in _EXPECTED_ERRORS)
