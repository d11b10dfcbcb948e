"""Apply an action to selected messages and describe the result, for the CLI, the console and the Django admin."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE, OPERATOR_ACTION_CODES
from outbox_mail.errors import OutboxMailError, RefusedError
from outbox_mail.mail.search.subject_terms import HAS_SUBJECT_SQL
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.action_registry import (
    REQUEUE,
    MessageAction,
    describe_application_cancellations,
    format_rows,
)
from outbox_mail.operations.messages.actions import (
    apply_bulk_action,
    count_possible_arrivals,
    describe_possible_arrivals,
    describe_requeueable_messages,
    describe_unstopped_messages,
    find_requeueable_messages,
    find_unstopped_messages,
)
from outbox_mail.operations.messages.canary import apply_with_canary
from outbox_mail.operations.messages.eligibility import build_matching_ids_sql, sort_within_ordering_keys
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS, list_messages
from outbox_mail.operations.messages.related_waits import describe_remaining_waits
from outbox_mail.operations.messages.replaced_emails import count_replaced_emails
from outbox_mail.operations.messages.unrouted_events import UnroutedDelivery, cancel_unrouted_deliveries
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


@dataclass(frozen=True, slots=True)
class ActionResult:
    """The outcome of an action. Each selected message is in exactly one of the first four collections."""

    action: MessageAction
    outbox: Outbox
    done: Sequence[UUID]
    ineligible: Sequence[UUID]
    unstopped: Mapping[UUID, Status]
    """The messages that a cancellation missed, and that were sent or may still be sent."""
    remaining: Sequence[UUID]
    """The messages that were not reached, because the operator stopped the action."""
    requeueable: Sequence[UUID] = ()
    """The FAILED matches that a cancellation left unchanged, and that a bulk requeue would send."""
    cancelled_by_application: int = 0
    """The number of ``ineligible`` messages that the application has cancelled."""
    replaced: int = 0
    """The number of ``ineligible`` emails that a requeue left out, because a resend has replaced them."""
    is_filtered: bool = False
    """Whether a filter selected the messages. It leaves out the matches that had been sent by then."""
    wait_warning: str = ""
    """A warning about the events that still wait for the entities of the changed deliveries."""
    arrival_warning: str = ""
    """A warning about the cancelled messages that an earlier attempt may have delivered."""

    @property
    def total(self) -> int:
        """The number of selected messages."""
        return len(self.done) + len(self.ineligible) + len(self.unstopped) + len(self.remaining)

    @property
    def is_complete(self) -> bool:
        """Whether every selected message was changed, and there is nothing to warn about."""
        return len(self.done) == self.total and not self.warning

    @property
    def warning(self) -> str:
        """A warning about the ``unstopped`` and ``requeueable`` messages and remaining waits, or an empty string."""
        unstopped = describe_unstopped_messages(self.unstopped, self.outbox)
        if self.is_filtered and Status.SENT in self.unstopped.values():
            unstopped += " Matches that were sent before you started are not counted."
        requeueable = describe_requeueable_messages(self.requeueable, self.outbox)
        return " ".join(filter(None, [unstopped, self.arrival_warning, requeueable, self.wait_warning]))

    def describe(self) -> str:
        """Describe the result of an action on rows that the operator ticked."""
        count = format_rows(self.outbox, self.total)
        if len(self.done) != self.total:
            count = f"{len(self.done):,} of {count}"
        sentences = [f"{count} {self.action.done}.", self.warning]
        if self.cancelled_by_application:
            sentences.append(describe_application_cancellations(self.action))
        if self.replaced:
            sentences.append("Emails that were resent to a corrected address are left out.")
        if len(self.ineligible) > self.cancelled_by_application + self.replaced:
            rule = self.action.describe_eligibility(self.outbox)
            sentences.append(f"{rule[0].upper()}{rule[1:]}.")
        return " ".join(filter(None, sentences))

    def describe_outdated_matches(self) -> str:
        """Describe the messages that a filter selected but that became ineligible before the action, if any."""
        sentences = []
        if self.cancelled_by_application:
            count = format_rows(self.outbox, self.cancelled_by_application)
            sentences.append(f"The application cancelled {count} in the meantime.")
        if len(self.ineligible) > self.cancelled_by_application:
            count = format_rows(self.outbox, len(self.ineligible) - self.cancelled_by_application)
            sentences.append(f"{count} changed in the meantime and could not be {self.action.done}.")
        return " ".join(sentences)


def explain_empty_selection(connection: Connection[Any], action: MessageAction, criteria: MessageFilter) -> str:
    """Return an explanation if a filter that selected nothing matches emails that the application cancelled."""
    if criteria.outbox.has_destinations or criteria.feedback or criteria.error_code not in {None, "cancelled"}:
        return ""
    cancelled = replace(criteria, status=Status.FAILED, error_code=APPLICATION_CANCEL_CODE, excluded_error_codes=None)
    try:
        page = list_messages(connection, cancelled, limit=1)
    except OutboxMailError:
        return ""  # A search that times out must not fail the action that it would explain.
    if not page.messages:
        return ""
    return describe_application_cancellations(action)


def describe_unindexed_subjects(connection: Connection[Any], action: MessageAction, criteria: MessageFilter) -> str:
    """Return a warning about the eligible emails that a subject filter cannot examine yet, or an empty string.

    Call it before selecting the emails, so that one that is indexed in between is not missed by both queries.
    """
    if criteria.subject is None:
        return ""
    sql, parameters = build_matching_ids_sql(action, replace(criteria, subject=None))
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Add another filter, such as the template"):
        [(count,)] = connection.execute(
            f"""SELECT count(*) FROM ({sql}) eligible (id) WHERE NOT coalesce(
                (SELECT {HAS_SUBJECT_SQL} FROM email_search s WHERE s.message_id = eligible.id), false)""",
            parameters | {"limit": None},
        ).fetchall()
    if not count:
        return ""
    return (
        f"The subject filter left out {format_rows(criteria.outbox, count)} that may match, because the search index "
        "is behind. Filter by template or tag instead, or try again in two minutes."
    )


def reject_newly_dismissed(
    connection: Connection[Any], action: MessageAction, outbox: Outbox, ids: Iterable[UUID], undismissed: str
) -> None:
    """Raise ``RefusedError`` rather than send a message that an operator dismissed after the page was loaded.

    For example, a colleague may have resent the email to a corrected address, which discards the original.
    ``undismissed`` holds the space-separated ids that the page did not show as cancelled, discarded or skipped.
    """
    shown = set(undismissed.split()) if action.resumes_delivery else set()
    count = connection.execute(
        f"SELECT FROM {outbox.table} WHERE id = ANY (%s) AND status = '{Status.FAILED}' AND error_code = ANY (%s)",
        [[id_ for id_ in ids if str(id_) in shown], list(OPERATOR_ACTION_CODES)],
    ).rowcount
    if count:
        raise RefusedError(
            f"Nothing was {action.done}, because an operator decided not to send {format_rows(outbox, count)} "
            "after this page was loaded. Check the current state, then try again"
        )


def apply_to_selection(
    connection: Connection[Any],
    action: MessageAction,
    ids: Sequence[UUID],
    *,
    by: str,
    reason: str,
    outbox: Outbox,
    criteria: MessageFilter | None = None,
    rate: float | None = None,
    canary: bool = False,
    on_progress: Callable[[int, int], object] | None = None,
    unrouted: Sequence[UnroutedDelivery] = (),
) -> ActionResult:
    """Apply an action to the messages in a safe order, and return what happened to each.

    With ``canary``, the first message must be sent before the others are changed. ``unrouted`` is for a
    cancellation of events, and comes from ``ActionTargets``. For the other arguments, see ``apply_bulk_action()``.
    """
    early = cancel_unrouted_deliveries(connection, unrouted, by=by, reason=reason, criteria=criteria)
    ordered = sort_within_ordering_keys(connection, action, [*ids, *early.routed], outbox)
    reached = 0

    def record_progress(processed: int, total: int) -> object:
        nonlocal reached
        reached = processed
        if on_progress is None:
            return None
        return on_progress(processed, total)

    apply = apply_with_canary if canary else apply_bulk_action
    done = apply(
        connection,
        action,
        ordered,
        by=by,
        reason=reason,
        outbox=outbox,
        criteria=criteria,
        rate=rate,
        on_progress=record_progress,
    )
    done = [*done, *early.cancelled]
    unstopped = find_unstopped_messages(connection, action, ordered[:reached], done, outbox)
    explained = {*done, *unstopped}
    ineligible = [id_ for id_ in ordered[:reached] if id_ not in explained]
    try:
        requeueable = find_requeueable_messages(connection, action, outbox, criteria, ineligible)
    except OutboxMailError as error:
        raise OutboxMailError(
            f"{format_rows(outbox, len(done))} {action.done}, but the search for FAILED matches did not finish: {error}"
        ) from error
    return ActionResult(
        action,
        outbox,
        done,
        ineligible,
        unstopped,
        ordered[reached:],
        requeueable=requeueable,
        cancelled_by_application=_count_application_cancellations(connection, outbox, ineligible),
        replaced=count_replaced_emails(connection, ineligible) if action is REQUEUE and ineligible else 0,
        is_filtered=criteria is not None,
        wait_warning=describe_remaining_waits(connection, action, outbox, done),
        arrival_warning=describe_possible_arrivals(count_possible_arrivals(connection, action, done, outbox), outbox),
    )


def _count_application_cancellations(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> int:
    if not ids:
        return 0
    [(count,)] = connection.execute(
        f"SELECT count(*) FILTER (WHERE error_code = %s) FROM {outbox.table} WHERE id = ANY (%s)",
        [APPLICATION_CANCEL_CODE, list(ids)],
    ).fetchall()
    return int(count)
