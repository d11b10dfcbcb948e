"""List and count the emails that bounced or drew a complaint, starting from the newest reports.

Django's admin imports this module, and may have only psycopg2.
"""

from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, NamedTuple

lazy from psycopg import Connection, Cursor

from outbox_mail.mail.feedback.conditions import IS_PARTLY_REFUSED_SQL, IS_PARTLY_SENT_SQL, build_latest_report_sql
from outbox_mail.mail.feedback.model import FeedbackGroup
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import PROVIDER_ID_TSQUERY_SQL, WORDS_MATCH_SQL, build_tsquery
from outbox_mail.operations.filters import MessageFilter, build_timestamp_sql
from outbox_mail.operations.messages.pagination import (
    BY_REPORT,
    FoundRows,
    build_searchable_columns_sql,
    encode_cursor,
)
lazy from outbox_mail.operations.row_loading import open_dict_cursor

COUNTED_PERIOD: Final = timedelta(hours=24)
_MAX_COUNTED_REPORTS: Final = 1000
# A report that arrived before its email was recorded as sent has no message id, so the search index supplies it.
_EMAIL_ID_SQL: Final = f"""coalesce(m.message_id,
    (SELECT (array_agg(s.message_id))[1] FROM email_search s WHERE s.words @@ {PROVIDER_ID_TSQUERY_SQL}))"""
# The planner reads these from the index on the error code if they are rare, and from that on sent_at if they are not.
_PARTLY_SENT_REPORTS_SQL: Final = f"""
    SELECT m.id, m.sent_at AS received_at, m.id AS message_id, NULL::text AS provider_message_id
    FROM {MAIL.table} m WHERE {IS_PARTLY_SENT_SQL}"""
_PARTLY_REFUSED_REPORTS_SQL: Final = f"""
    SELECT m.id, m.created_at AS received_at, m.id AS message_id, NULL::text
    FROM {MAIL.table} m WHERE {IS_PARTLY_REFUSED_SQL}"""


class FeedbackCount(NamedTuple):
    """A number of emails, which is a lower bound unless ``is_exact`` is true."""

    emails: int
    is_exact: bool

    def __str__(self) -> str:
        if self.is_exact:
            return f"{self.emails:,}"
        return f"{self.emails:,}+"


def count_emails_by_feedback(connection: Connection[Any]) -> dict[FeedbackGroup, FeedbackCount]:
    """Count the emails that the list of each group shows for the last ``COUNTED_PERIOD``."""
    counts = {}
    with open_dict_cursor(connection) as cursor:
        for group in FeedbackGroup:
            criteria = MessageFilter(feedback=group, feedback_since=COUNTED_PERIOD)
            parameters = criteria.to_sql()[1] | {"scan_limit": _MAX_COUNTED_REPORTS}
            [row] = cursor.execute(
                f"""SELECT count(*) AS emails, NOT EXISTS ({_build_last_scanned_sql(criteria, group, {})}) AS is_exact
                    FROM {_build_matches_sql(criteria, group, {})}""",
                parameters,
            ).fetchall()
            counts[group] = FeedbackCount(**row)
    return counts


def search_by_feedback(
    cursor: Cursor[dict[str, Any]],
    criteria: MessageFilter,
    group: FeedbackGroup,
    position: Mapping[str, Any],
    limit: int,
    scan_limit: int,
) -> FoundRows:
    """Return one page of matching emails, each at the place of its newest report, whose time is ``reported_at``."""
    parameters = replace(criteria, recipient=None).to_sql()[1]
    parameters |= {**position, "limit": limit, "scan_limit": scan_limit, "words": build_tsquery(criteria.recipients)}
    rows = cursor.execute(
        f"""SELECT m.*, f.received_at AS reported_at, f.received_at::text AS place, f.id AS place_id
            FROM {_build_matches_sql(criteria, group, position)}
            ORDER BY f.received_at DESC, f.id DESC LIMIT %(limit)s""",
        parameters,
    ).fetchall()
    if len(rows) == limit:
        return FoundRows(rows)
    last = cursor.execute(_build_last_scanned_sql(criteria, group, position), parameters).fetchone()
    if last is None:
        return FoundRows(rows)
    return FoundRows(rows, scan_cursor=encode_cursor(BY_REPORT, last))


def _build_matches_sql(criteria: MessageFilter, group: FeedbackGroup, position: Mapping[str, Any]) -> str:
    """Return FROM items and a WHERE clause that pair each matching email ``m`` with its newest report ``f``."""
    conditions = replace(criteria, recipient=None, feedback=None, feedback_since=None, feedback_until=None).to_sql()[0]
    if criteria.recipients:
        conditions.append(WORDS_MATCH_SQL)
    where = " AND ".join(["m.status <> 'FAILED'", *conditions, f"f.id = ({build_latest_report_sql(group)})"])
    # Without OFFSET 0, the planner may scan all sent emails and look up each one in the reports.
    return f"""(
            SELECT m.id, m.received_at, {_EMAIL_ID_SQL} AS email_id
            FROM ({_build_reports_sql(criteria, group, position)}) m ORDER BY {BY_REPORT.order_by_sql} OFFSET 0) f,
        LATERAL (SELECT {build_searchable_columns_sql(MAIL)} FROM {MAIL.table} WHERE id = f.email_id OFFSET 0) m
        WHERE {where}"""


def _build_reports_sql(criteria: MessageFilter, group: FeedbackGroup, position: Mapping[str, Any]) -> str:
    """Return a query for the group's newest reports, up to the ``scan_limit`` parameter."""
    # No report is older than its email. The first bound skips the reports about archived emails.
    earliest = [f"(SELECT min(created_at) FROM {MAIL.table})"]
    earliest += [build_timestamp_sql(name) for name in ("created_since", "feedback_since") if getattr(criteria, name)]
    bounds = [f"m.received_at >= greatest({', '.join(earliest)})", *BY_REPORT.build_after_cursor_sql(position)]
    if criteria.feedback_until is not None:
        bounds.append(f"m.received_at < {build_timestamp_sql('feedback_until')}")
    newest = f"ORDER BY {BY_REPORT.order_by_sql} LIMIT %(scan_limit)s"
    parts = [
        f"""(SELECT m.id, m.received_at, m.message_id, m.provider_message_id FROM email_feedback m
            WHERE m.kind = '{kind}' AND {" AND ".join(bounds)} {newest})"""
        for kind in group.kinds
    ]
    if group is FeedbackGroup.BOUNCED:
        own_reports = (_PARTLY_SENT_REPORTS_SQL, _PARTLY_REFUSED_REPORTS_SQL)
        parts += [f"(SELECT * FROM ({each}) m WHERE {' AND '.join(bounds)} {newest})" for each in own_reports]
    return f"SELECT * FROM ({' UNION ALL '.join(parts)}) m {newest}"


def _build_last_scanned_sql(criteria: MessageFilter, group: FeedbackGroup, position: Mapping[str, Any]) -> str:
    return f"""SELECT m.id, m.received_at::text AS place FROM ({_build_reports_sql(criteria, group, position)}) m
        ORDER BY {BY_REPORT.order_by_sql} OFFSET %(scan_limit)s - 1"""
