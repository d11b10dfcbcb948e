"""Find out whether stored emails use templates, for processes that have no templates folder."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.templates.names import RESERVED_NAMES
from outbox_mail.outbox.retention import DAY_SECONDS
from outbox_mail.outbox.status import STATUS_TIMESTAMPS, Status

_USES_TEMPLATE: Final = f"template NOT IN {RESERVED_NAMES}"
_RECENT_MESSAGES: Final = 1000
_MARGIN_DAYS: Final = 1 / 24
"""Covers the emails that become due while retention is running."""


def has_templated_emails(connection: Connection[Any]) -> bool:
    """Return whether any stored or archived email uses a template. This may read both tables in full."""
    return any(_has_rows(connection, f"{table} WHERE {_USES_TEMPLATE}") for table in (MAIL.table, MAIL.archive))


def has_recent_templated_emails(connection: Connection[Any]) -> bool:
    """Return whether any of the newest ``_RECENT_MESSAGES`` emails uses a template."""
    recent = f"SELECT template FROM {MAIL.table} ORDER BY id DESC LIMIT {_RECENT_MESSAGES}"
    return _has_rows(connection, f"({recent}) m WHERE {_USES_TEMPLATE}")


def retention_needs_templates(connection: Connection[Any], *, sent_days: float, failed_days: float) -> bool:
    """Return whether the retention job needs access to the templates.

    It does if a worker has rendered a template, or if an email that is due for removal uses a template. A template's
    ``template.toml`` may shorten retention, or declare sensitive parameters to remove before archiving.
    """
    # ORDER BY makes the planner use the retention index instead of hoping for an early match in the table.
    return _has_rows(connection, "email_sent_templates") or any(
        _has_rows(
            connection,
            f"""{MAIL.table} WHERE status = '{status}' AND {_USES_TEMPLATE}
                AND {STATUS_TIMESTAMPS[status]} <= now() - make_interval(secs => %s)
                ORDER BY {STATUS_TIMESTAMPS[status]}""",
            (days - _MARGIN_DAYS) * DAY_SECONDS,
        )
        for status, days in ((Status.SENT, sent_days), (Status.FAILED, failed_days))
    )


def _has_rows(connection: Connection[Any], source: str, *arguments: float) -> bool:
    return connection.execute(f"SELECT 1 FROM {source} LIMIT 1", arguments).fetchone() is not None
