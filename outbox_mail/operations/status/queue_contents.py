"""Find the templates, tags and accounts that fill a queue."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.messages.pagination import BY_STATUS
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_MAX_ROWS_PER_INDEX: Final = 10_000
_MAX_NAMES: Final = 5


@dataclass(frozen=True, slots=True)
class QueueContents:
    """The commonest templates and tags of PENDING emails, each with its number of emails, largest first."""

    templates: Sequence[tuple[str, int]] = ()
    tags: Sequence[tuple[str, int]] = ()
    counted: int = 0
    """The number of emails that were examined."""
    is_sample: bool = False
    """Whether the queue was too long to examine every email."""


@dataclass(frozen=True, slots=True)
class AccountBacklog:
    """The accounts with the most PENDING messages in one channel."""

    counts: Mapping[str, int] = field(default_factory=dict)
    """The number of messages of each account, largest first. It is empty if no PENDING message has an account."""
    is_sample: bool = False
    """Whether the queue was too long to examine every message."""

    def format_counts(self) -> list[tuple[str, str]]:
        """Return each account with its count, such as "1,400", or "10,000+" if it may have more."""
        suffix = "+" if self.is_sample else ""
        return [(account, f"{count:,}{suffix}") for account, count in self.counts.items()]


def _build_sample_sql(outbox: Outbox, columns: str) -> str:
    """Return a query that reads a bounded number of PENDING messages from each priority and waiting state."""
    return " UNION ALL ".join(
        f"""(SELECT {number} AS branch, {columns} FROM {outbox.table} m
            WHERE m.status = '{Status.PENDING}' AND {condition} LIMIT {_MAX_ROWS_PER_INDEX})"""
        for number, condition in enumerate(BY_STATUS[Status.PENDING].branches)
    )


def count_pending_by_account(connection: Connection[Any], outbox: Outbox) -> AccountBacklog:
    """Count a bounded number of PENDING messages by account."""
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Run outbox-mail doctor"):
        rows = connection.execute(
            f"""WITH sample AS ({_build_sample_sql(outbox, "m.account")})
                SELECT account, count(*), EXISTS (SELECT FROM sample GROUP BY branch HAVING count(*) = %s)
                FROM sample WHERE account IS NOT NULL GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT {_MAX_NAMES}""",
            [_MAX_ROWS_PER_INDEX],
        ).fetchall()
    return AccountBacklog(
        counts={account: count for account, count, _ in rows}, is_sample=any(is_sample for *_, is_sample in rows)
    )


def read_queue_contents(connection: Connection[Any]) -> QueueContents:
    """Count PENDING emails by template and by tag, reading a bounded number from each priority and waiting state."""
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Run outbox-mail doctor"):
        rows = connection.execute(
            f"""WITH sample AS ({_build_sample_sql(MAIL, "m.template, m.tags")})
                (SELECT 'branch' AS kind, branch::text AS name, count(*) AS emails FROM sample GROUP BY 2)
                UNION ALL
                (SELECT 'template', template, count(*) FROM sample GROUP BY 2 ORDER BY 3 DESC, 2 LIMIT {_MAX_NAMES})
                UNION ALL
                (SELECT 'tag', tag, count(*) FROM sample, unnest(tags) tag WHERE tag <> ''
                    GROUP BY 2 ORDER BY 3 DESC, 2 LIMIT {_MAX_NAMES})
                ORDER BY emails DESC, name"""
        ).fetchall()
    branch_sizes = [emails for kind, _, emails in rows if kind == "branch"]
    return QueueContents(
        templates=[(name, emails) for kind, name, emails in rows if kind == "template"],
        tags=[(name, emails) for kind, name, emails in rows if kind == "tag"],
        counted=sum(branch_sizes),
        is_sample=_MAX_ROWS_PER_INDEX in branch_sizes,
    )
