"""Finds the messages that wait behind a scheduled or less urgent message with the same ordering key."""

from collections.abc import Generator, Iterable, Sequence
from datetime import UTC, datetime
from typing import Final

from outbox_mail.constants import Priority
from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.table_spec import Row, TableSpec
from outbox_mail.outbox.write.text_encoding import encode_array

_MAX_READ_MESSAGES: Final = 100
"""How many unfinished messages of an ordering key are read, so that a backlog does not slow down its producer."""


def build_unfinished_of_key_sql(table: str, ordering_key: str, columns: str) -> str:
    """Return a query for the first unfinished messages with an ordering key. The table alias is ``e``."""
    # Producers may not read ordering_seq. Unlike an equality, the range keeps ORDER BY in effect, so the planner
    # follows the key's index even if one key fills the table.
    return f"""SELECT {columns} FROM {table} e
        WHERE e.ordering_key BETWEEN {ordering_key} AND {ordering_key}
          AND e.status IN ('{Status.PENDING}', '{Status.SENDING}')
        ORDER BY e.ordering_key LIMIT {_MAX_READ_MESSAGES}"""


def check_predecessors(table: TableSpec, inserted: Sequence[Row]) -> Generator[Statement, Rows]:
    """Warn if one of the rows that were just inserted waits for a later ``send_at``, or behind a lower priority.

    The INSERT cannot do this itself, because its snapshot lacks the messages that were committed while it waited for
    the key's lock.
    """
    ordered = [row for row in inserted if "ordering_key" in row]
    if not ordered:
        return
    unfinished = build_unfinished_of_key_sql(table.name, "requested.key", "e.id, e.send_at, e.priority")
    # The LIMIT removes no row. It makes the planner expect one key, which keeps the cost below the JIT threshold.
    # At SERIALIZABLE nothing is read, or transactions with unrelated keys on one index page would fail each other.
    found = yield Statement(
        f"""SELECT e.id::text, requested.key, to_json(e.send_at AT TIME ZONE 'UTC') #>> '{{}}', e.priority
            FROM (SELECT unnest((SELECT CAST(%(keys)s AS text[]))) AS key LIMIT (SELECT NULL::bigint)) requested
            CROSS JOIN LATERAL ({unfinished}) e
            WHERE (e.send_at IS NOT NULL OR e.priority > CAST(%(most_urgent)s AS smallint))
                AND current_setting('transaction_isolation') <> 'serializable'""",
        {
            "keys": encode_array(list({row["ordering_key"] for row in ordered})),
            "most_urgent": min(row["priority"] for row in ordered),
        },
    )
    new_ids = {row["id"] for row in ordered}
    earlier = [(key, at, priority) for id_, key, at, priority in found if id_ not in new_ids]
    scheduled = [(key, datetime.fromisoformat(at).replace(tzinfo=UTC)) for key, at, _ in earlier if at]
    warn_about_scheduled_predecessors(scheduled, ordered)
    warn_about_less_urgent_predecessors([(key, priority) for key, _, priority in earlier if priority], ordered)


def warn_about_less_urgent_predecessors(earlier: Iterable[tuple[str, int]], inserted: Sequence[Row]) -> None:
    """Warn once if any new row waits. ``earlier`` has the ordering key and priority of each earlier message."""
    least_urgent: dict[str, int] = {}
    for key, priority in earlier:
        least_urgent[key] = max(least_urgent.get(key, priority), priority)
    for row in inserted:
        if "ordering_key" not in row:
            continue
        key, priority = row["ordering_key"], int(row["priority"])
        if least_urgent.get(key, priority) > priority and not row.get("send_at"):
            # The text has no id, so that Python shows it once for each line of the application.
            warn_caller(
                f"ordering_key: an email with {Priority(priority).name.lower()} priority waits for an earlier email "
                f"with the same key and {Priority(least_urgent[key]).name.lower()} priority, which may be at the end "
                "of a backlog. Give each purpose its own key, such as 'login:7', or use the same priority"
            )
            return
        least_urgent[key] = max(least_urgent.get(key, priority), priority)


def warn_about_scheduled_predecessors(earlier: Iterable[tuple[str, datetime]], inserted: Sequence[Row]) -> None:
    """Warn once if any new row waits. ``earlier`` has the ordering key and ``send_at`` of each earlier message."""
    now = datetime.now(UTC)
    latest: dict[str, datetime] = {}
    for key, send_at in earlier:
        latest[key] = max(latest.get(key, now), send_at)
    waiting = []
    for row in inserted:
        if "ordering_key" not in row:
            continue
        key = row["ordering_key"]
        due_at = max(now, datetime.fromisoformat(row["send_at"])) if "send_at" in row else now
        if latest.get(key, now) > due_at:
            waiting.append((row["id"], latest[key]))
        else:
            latest[key] = due_at
    if waiting:
        id_, until = waiting[0]
        others = f" ({len(waiting) - 1} more in this call also wait)" if len(waiting) > 1 else ""
        warn_caller(
            f"ordering_key: message {id_} waits until {until.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC, the send_at of "
            f"an earlier email with the same key{others}. Cancel the scheduled email, or give it no ordering key"
        )
