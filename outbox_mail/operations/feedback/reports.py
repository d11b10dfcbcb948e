"""Check a DSN or an ARF complaint against the stored emails, and record the entries that match."""

from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.feedback.reports import Report
from outbox_mail.operations.feedback.recording import record_feedback

_RECIPIENTS_SQL: Final = """
    SELECT id, provider, "to" || cc || bcc FROM email_messages WHERE id = ANY (%(ids)s)
    UNION ALL
    SELECT id, provider, "to" || cc || bcc FROM email_messages_archive WHERE id = ANY (%(ids)s)"""


@dataclass(frozen=True, slots=True)
class ReportResult:
    """The effect of one report."""

    message_id: UUID | None = None
    stored: int = 0
    duplicates: int = 0
    ignored: str | None = None
    """The reason why the whole report was ignored, or None if it was accepted."""


def record_report(connection: Connection[Any], report: Report) -> ReportResult:
    """Record the entries of a report that name a stored email and one of its recipients, and ignore the others."""
    if not report.entries:
        return ReportResult(ignored="the report describes no delivery, delay, bounce or complaint")
    rows = connection.execute(_RECIPIENTS_SQL, {"ids": list(report.message_ids)}).fetchall()
    if not rows:
        return ReportResult(ignored="the report names no email in this outbox")
    message_id, provider, recipients = min(rows, key=lambda row: report.message_ids.index(row[0]))
    feedback = report.build_feedback(message_id, [address for address in recipients if isinstance(address, str)])
    if not feedback:
        return ReportResult(message_id, ignored="the report names no recipient of the email")
    recorded = record_feedback(connection, provider or "smtp", feedback)
    return ReportResult(message_id, recorded.stored, recorded.duplicates)
