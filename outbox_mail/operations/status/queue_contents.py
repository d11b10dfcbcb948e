"""Find the templates and tags that fill the email queue."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.messages.pagination import BY_STATUS
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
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


def read_queue_contents(connection: Connection[Any]) -> QueueContents:
    """Count PENDING emails by template and by tag, reading a bounded number from each priority and waiting state."""
    branches = " UNION ALL ".join(
        f"""(SELECT {number} AS branch, m.template, m.tags FROM {MAIL.table} m
            WHERE m.status = '{Status.PENDING}' AND {condition} LIMIT {_MAX_ROWS_PER_INDEX})"""
        for number, condition in enumerate(BY_STATUS[Status.PENDING].branches)
    )
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Run outbox-mail doctor"):
        rows = connection.execute(
            f"""WITH sample AS ({branches})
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
