"""Find, count and order the messages that an action may change."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE, REPLACED_CODE
from outbox_mail.errors import RefusedError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import ADDRESS_SQL, list_address_variants
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.action_registry import (
    CANCEL,
    DISCARDED,
    REQUEUE,
    MessageAction,
    describe_application_cancellations,
    describe_replaced_deliveries,
)
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS, build_oldest_message_ids_sql
from outbox_mail.operations.messages.replaced_emails import IS_NOT_REPLACED
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

MAX_BULK_MESSAGES: Final = 100_000
"""The largest explicit limit. Without a limit, an action covers any number of messages."""
_BATCH_SIZE: Final = 10_000
"""The maximum number of ids in one query."""


def get_excluded_error_codes(action: MessageAction, criteria: MessageFilter | None) -> tuple[str, ...]:
    """Return the error codes that make a message ineligible for the action.

    ``criteria`` is the filter that selected the messages, or None if they were selected by id.
    """
    if criteria is not None and criteria.error_code is None and criteria.error_codes is None:
        return action.excluded_codes + action.codes_excluded_from_filters
    return action.excluded_codes


def build_eligibility_sql(action: MessageAction, criteria: MessageFilter | None) -> str:
    """Return a SQL condition that is true if the action can be applied to a message (table alias ``m``).

    ``criteria`` is the filter that selected the messages, or None if they were selected by id.
    """
    statuses = ", ".join(f"'{status}'" for status in action.selected_statuses)
    conditions = [f"m.status IN ({statuses})"]
    conditions += [f"m.error_code <> '{code}'" for code in get_excluded_error_codes(action, criteria)]
    if action.status is Status.FAILED:
        # Unlike "<>", two ranges let the index on the error code skip any number of cancelled emails.
        conditions.append(f"(m.error_code < '{APPLICATION_CANCEL_CODE}' OR m.error_code > '{APPLICATION_CANCEL_CODE}')")
        conditions.append(f"m.error_code <> '{REPLACED_CODE}'")
    if action.requires_blocking:
        conditions.append("m.blocks")
    if action.condition:
        conditions.append(action.condition.sql)
    alternatives = [" AND ".join(conditions)]
    if criteria is None:
        alternatives += [f"m.status = '{status}'" for status in action.statuses_by_id]
    return f"({' OR '.join(alternatives)})"


def lock_if_eligible(
    connection: Connection[Any], action: MessageAction, id_: UUID, criteria: MessageFilter | None
) -> bool:
    """Lock a message that a filter selected earlier, and return whether the action still applies to it.

    Return True without locking if there is no filter or if the action is for PENDING messages.
    """
    # A PENDING message stays selected even if a retry has changed its error code: leaving it out would send it.
    if criteria is None or action.status is Status.PENDING:
        return True
    row = connection.execute(
        f"SELECT {build_eligibility_sql(action, criteria)}, m.error_code FROM {criteria.outbox.table} m "
        "WHERE m.id = %s FOR UPDATE",
        [id_],
    ).fetchone()
    if row is None:
        return False
    is_eligible, code = row
    has_selected_code = criteria.error_codes is None or code in criteria.error_codes
    return bool(is_eligible) and criteria.error_code in {None, code} and has_selected_code


def build_matching_ids_sql(action: MessageAction, criteria: MessageFilter) -> tuple[str, dict[str, Any]]:
    """Return ``(query, parameters)`` to select the ids of matching messages that the action applies to.

    The oldest messages come first. The caller must add a ``limit`` query parameter.
    """
    if criteria.is_partly_sent:
        # A requeue that is meant for refused recipients would instead send the emails that were stopped on purpose.
        raise UsageError(
            "status", "partly_sent includes SENT emails, which no action changes", "Pass ids, or use --status cancelled"
        )
    if criteria.implied_status not in {None, action.status}:
        advice = f"Remove the filter that selects {criteria.implied_status} ones"
        raise UsageError("status", action.describe_eligibility(criteria.outbox), advice)
    if criteria.error_code == APPLICATION_CANCEL_CODE:
        raise RefusedError(f"error_code: nothing was {action.done}. {describe_application_cancellations(action)}")
    if criteria.error_code == REPLACED_CODE:
        raise RefusedError(f"error_code: nothing was {action.done}. {describe_replaced_deliveries(action)}")
    conditions, parameters = replace(criteria, status=None).to_search_sql()
    if action is REQUEUE and DISCARDED in {criteria.error_code, *(criteria.error_codes or ())}:
        conditions.append(IS_NOT_REPLACED)
    sql = build_oldest_message_ids_sql(
        criteria.outbox,
        action.status,
        [build_eligibility_sql(action, criteria), *conditions],
        include_sending=action.waits_for_workers,
    )
    return sql, parameters


def find_eligible_messages(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter, *, limit: int | None = None
) -> list[UUID]:
    """Return the ids of the matching messages that are eligible for the action, in processing order.

    With a ``limit``, the oldest messages are selected. One query reads all the ids, because paging would miss messages
    whose due time changes. Raises ``UsageError`` for an invalid filter, and ``OutboxMailError`` on a timeout.
    """
    if limit is not None and not 1 <= limit <= MAX_BULK_MESSAGES:
        raise UsageError("limit", f"{limit} is out of range", f"Use a value from 1 to {MAX_BULK_MESSAGES}, or omit it")
    sql, parameters = build_matching_ids_sql(action, criteria)
    with begin_read_only_transaction(
        connection, TIMEOUT_SECONDS, advice="Narrow the filter so that it matches fewer messages"
    ):
        rows = connection.execute(sql, parameters | {"limit": limit}).fetchall()
        ids = sort_within_ordering_keys(connection, action, [row[0] for row in rows], criteria.outbox)
    if not rows or len(criteria.recipients) > 1:
        criteria.validate_recipients(parts=bool(criteria.matches_partial_recipients))
    return ids


def count_emails_to_others(connection: Connection[Any], ids: Sequence[UUID], addresses: Sequence[str]) -> int:
    """Count the given emails that have none of the addresses in To."""
    variants = [variant for address in addresses for variant in list_address_variants(address)]
    query = f"""SELECT count(*) FROM {MAIL.table} m WHERE m.id = ANY (%(ids)s) AND NOT EXISTS (
        SELECT FROM unnest(m."to") t, {ADDRESS_SQL} a
        WHERE lower(a COLLATE "C") = ANY (%(variants)s) OR lower(a) = ANY (%(variants)s))"""
    total = 0
    for batch in split_distinct_ids(ids):
        [(count,)] = connection.execute(query, {"ids": batch, "variants": variants})
        total += count
    return total


def split_distinct_ids(ids: Sequence[UUID]) -> Iterator[list[UUID]]:
    """Yield the ids, without duplicates, in lists that are small enough for one query."""
    distinct = list(dict.fromkeys(ids))
    for start in range(0, len(distinct), _BATCH_SIZE):
        yield distinct[start : start + _BATCH_SIZE]


def sort_within_ordering_keys(
    connection: Connection[Any], action: MessageAction, ids: Sequence[UUID], outbox: Outbox = MAIL
) -> list[UUID]:
    """Return the message ids without duplicates, in an order that is safe to process while workers are running.

    Only messages that share an ordering key are reordered. They are requeued oldest first, so that no message
    overtakes an earlier one. For other actions they are processed newest first, because skipping the oldest
    message would allow a worker to send the next one. A cancellation changes them together, so it needs no order.
    """
    if action is CANCEL:
        return list(dict.fromkeys(ids))
    rows = []
    for batch in split_distinct_ids(ids):
        rows += connection.execute(
            f"""SELECT id, ordering_key, ordering_seq FROM {outbox.table}
                WHERE id = ANY (%s) AND ordering_key IS NOT NULL""",
            [batch],
        ).fetchall()
    rows.sort(key=itemgetter(2), reverse=not action.resumes_delivery)
    queues: defaultdict[str, deque[UUID]] = defaultdict(deque)
    keys = {}
    for id_, key, _sequence in rows:
        queues[key].append(id_)
        keys[id_] = key
    ordered = []
    for id_ in dict.fromkeys(ids):
        if id_ in keys:
            ordered.append(queues[keys[id_]].popleft())
        else:
            ordered.append(id_)
    return ordered


def count_eligible_messages(connection: Connection[Any], action: MessageAction, criteria: MessageFilter) -> int:
    """Count the matching messages that are eligible for the action.

    Raises ``UsageError`` for an invalid filter, and ``OutboxMailError`` on a timeout.
    """
    sql, parameters = build_matching_ids_sql(action, criteria)
    with begin_read_only_transaction(
        connection, TIMEOUT_SECONDS, advice="Narrow the filter so that it matches fewer messages"
    ):
        [(count,)] = connection.execute(
            f"SELECT count(*) FROM ({sql}) matching", parameters | {"limit": None}
        ).fetchall()
    return int(count)


@dataclass(frozen=True, slots=True)
class MessageGroup:
    """Messages with the same template or event type and the same error code."""

    kind: str
    error_code: str | None
    messages: int
    example: UUID
    """The id of the oldest message in the group."""


def group_eligible_messages(
    connection: Connection[Any], action: MessageAction, ids: Sequence[UUID], outbox: Outbox = MAIL
) -> list[MessageGroup]:
    """Summarise which of the given messages the action would change, without changing them.

    The messages are grouped by template (or event type) and error code. The largest group is returned first.
    """
    counts: Counter[tuple[str, str | None]] = Counter()
    oldest: dict[tuple[str, str | None], tuple[datetime, UUID]] = {}
    is_eligible = build_eligibility_sql(action, None)
    if action is REQUEUE:
        is_eligible += f" AND {IS_NOT_REPLACED}"
    for batch in split_distinct_ids(ids):
        rows = connection.execute(
            f"""SELECT m.{outbox.kind}, m.error_code, count(*), min(m.created_at),
                    (array_agg(m.id ORDER BY m.created_at, m.id))[1]
                FROM {outbox.table} m WHERE m.id = ANY (%s) AND {is_eligible} GROUP BY 1, 2""",
            [batch],
        )
        for kind, error_code, count, created_at, id_ in rows:
            key, candidate = (kind, error_code), (created_at, id_)
            counts[key] += count
            oldest[key] = min(oldest.get(key, candidate), candidate)
    groups = [
        MessageGroup(kind, error_code, counts[kind, error_code], example)
        for (kind, error_code), (_created_at, example) in oldest.items()
    ]
    return sorted(groups, key=lambda group: (-group.messages, group.kind, group.error_code or ""))
