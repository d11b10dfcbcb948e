"""Choose and run the search that finds one page of messages.

A short table scan finds common matches quickly. An index is used for rare matches. Django's admin also calls
``find_rows()`` with a psycopg2 cursor.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from outbox_mail.mail.feedback.model import FeedbackGroup
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.subject_terms import HAS_SUBJECT_SQL
from outbox_mail.mail.search.terms import (
    LATE_SECONDS,
    TERMS_SQL,
    UNINDEXED_SEARCH_LIMIT,
    WORDS_MATCH_SQL,
    build_tsquery,
    is_full_address,
)
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.feedback_search import search_by_feedback
from outbox_mail.operations.messages.pagination import (
    BY_AGE,
    BY_ID,
    BY_REPORT,
    BY_STATUS,
    FoundRows,
    SortOrder,
    build_page_sql,
    build_searchable_columns_sql,
    build_select_list_sql,
    encode_cursor,
)
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from psycopg import Cursor

_SCAN_LIMIT: Final = 10_000
"""The number of messages to scan directly. If that does not fill a page of results, the search index is used."""
_ROWS_PER_REPORT: Final = 4
"""The rows that are read to examine one bounce or complaint: itself, its email and the email's other feedback."""
_MAX_ERROR_CODES: Final = 200
_ERROR_CODES_SQL: Final = f"""
    WITH RECURSIVE codes AS (
        SELECT min(error_code) AS code FROM {MAIL.table}
        UNION ALL SELECT (SELECT min(error_code) FROM {MAIL.table} WHERE error_code > c.code)
        FROM codes c WHERE c.code IS NOT NULL)
    SELECT code FROM codes WHERE code IS NOT NULL LIMIT {_MAX_ERROR_CODES}"""
"""A query for the distinct error codes, which reads one index entry for each."""
_SEARCH_COLUMNS: Final = build_searchable_columns_sql(MAIL)

_INDEX_COMPLETE_SQL: Final = f"""
    SELECT coalesce(bool_and(p.complete_at IS NOT NULL AND p.newest_until >= n.created_at), true) AS complete
    FROM (SELECT created_at FROM {MAIL.table} ORDER BY created_at DESC, id DESC LIMIT 1 OFFSET %s) n
        LEFT JOIN email_search_progress p ON true"""
# The full scan adds subjects in order of id, so the entries just ahead of it show whether it has work left.
_SUBJECTS_MISSING_SQL: Final = f"""
    SELECT FROM (
        SELECT id FROM {MAIL.table}
        WHERE id > coalesce((SELECT passed_id FROM email_search_progress), '{UUID(int=0)}') ORDER BY id LIMIT 100) m
    WHERE (SELECT NOT {HAS_SUBJECT_SQL} FROM email_search s WHERE s.message_id = m.id) LIMIT 1"""


def choose_sort_order(criteria: MessageFilter) -> SortOrder:
    """Return the order whose index best serves the filter."""
    if criteria.entity is not None:
        return BY_AGE
    # Complete addresses match few emails, so they are the better place to start.
    if criteria.feedback and not (criteria.recipients and all(map(is_full_address, criteria.recipients))):
        return BY_REPORT
    if criteria.implied_status:
        return BY_STATUS[criteria.implied_status]
    if criteria.outbox is MAIL:
        return BY_AGE
    return BY_ID


def find_rows(
    cursor: Cursor[dict[str, Any]],
    criteria: MessageFilter,
    position: Mapping[str, Any],
    limit: int,
    *,
    may_stop_early: bool = False,
) -> FoundRows:
    """Return up to ``limit`` matching messages after the decoded cursor ``position``, in ``choose_sort_order()``.

    Raises ``RefusedError`` for a feedback filter if the database role cannot read feedback.
    """
    page = _run_search(cursor, criteria, position, limit, may_stop_early=may_stop_early)
    if criteria.subject is not None and cursor.execute(_SUBJECTS_MISSING_SQL).fetchall():
        return page._replace(is_complete=False)
    return page


def _run_search(
    cursor: Cursor[dict[str, Any]],
    criteria: MessageFilter,
    position: Mapping[str, Any],
    limit: int,
    *,
    may_stop_early: bool,
) -> FoundRows:
    order = choose_sort_order(criteria)
    is_email = criteria.outbox is MAIL
    if criteria.feedback and order is BY_REPORT:
        scan_limit = _SCAN_LIMIT // _ROWS_PER_REPORT
        return search_by_feedback(cursor, criteria, FeedbackGroup(criteria.feedback), position, limit, scan_limit)
    if criteria.subject is not None:
        return FoundRows(*search_emails(cursor, criteria, order, position, limit))
    if is_email and criteria.excluded_error_codes and not may_stop_early:
        # If there is nothing to leave out, the page need not be cut short.
        criteria = replace(criteria, excluded_error_codes=_select_used_codes(cursor, criteria.excluded_error_codes))
    lists_failures = is_email and order is BY_STATUS[Status.FAILED]
    if (lists_failures or criteria.is_partly_sent) and not criteria.recipients:
        rare_failures = search_rare_failures(cursor, criteria, order, position, limit)
        if rare_failures is not None:
            return FoundRows(rare_failures)
    if is_email and (criteria.recipients or criteria.kind is not None):
        return FoundRows(*search_emails(cursor, criteria, order, position, limit))
    if (lists_failures and criteria.excluded_error_codes) or (may_stop_early and not is_email):
        rows, scan_cursor = scan_messages(cursor, criteria, order, position, limit)
        return FoundRows(rows, scan_cursor=scan_cursor)
    conditions, parameters = criteria.to_sql()
    sql = build_page_sql(criteria.outbox, order, [*conditions, *order.build_after_cursor_sql(position)])
    return FoundRows(cursor.execute(sql, parameters | {**position, "limit": limit}).fetchall())


def _select_used_codes(cursor: Cursor[dict[str, Any]], codes: Sequence[str]) -> list[str]:
    rows = cursor.execute(
        f"""SELECT code FROM unnest(%s::text[]) code
            WHERE code = (SELECT min(error_code) FROM {MAIL.table} WHERE error_code >= code)""",
        [list(codes)],
    )
    return [row["code"] for row in rows]


def search_emails(
    cursor: Cursor[dict[str, Any]], criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any], limit: int
) -> tuple[Sequence[dict[str, Any]], bool]:
    """Search for one page of matching emails, and return ``(rows, is_complete)``.

    ``position`` is the decoded pagination cursor. ``is_complete`` is False if matches may be missing because the
    search index is still being built.
    """
    conditions, parameters = replace(criteria, recipient=None, subject=None).to_sql()
    words = build_tsquery(criteria.recipients, criteria.kind, criteria.subject)
    parameters |= {**position, "limit": limit, "words": words}
    indexed = [*criteria.build_indexed_conditions_sql(order.column), *order.build_after_cursor_sql(position)]
    branches = [" AND ".join([branch, *indexed]) for branch in order.branches]
    rows = cursor.execute(_build_limited_scan_sql(criteria, order, branches, conditions), parameters).fetchall()
    if len(rows) == limit or not cursor.execute(_build_first_unscanned_row_sql(order, branches), parameters).fetchall():
        return rows, True
    rows = cursor.execute(_build_index_search_sql(criteria, order, position, conditions), parameters).fetchall()
    progress = cursor.execute(_INDEX_COMPLETE_SQL, [UNINDEXED_SEARCH_LIMIT]).fetchone()
    return rows, progress is None or progress["complete"]


def find_ids_by_error_code(cursor: Cursor[dict[str, Any]], criteria: MessageFilter) -> tuple[list[UUID], bool]:
    """Return a limited number of ids from the index on the error code, and whether these are all the matches.

    The filter must name or exclude an error code. Its other conditions, including the status, are ignored.
    """
    if criteria.error_code is not None:
        codes = [criteria.error_code]
        ranges = ["error_code = %s"]
    elif criteria.error_codes:
        codes = list(criteria.error_codes)
        ranges = ["error_code = %s"] * len(codes)
    else:
        # An index cannot serve "<>", so read the ranges around the excluded codes.
        excluded = criteria.excluded_error_codes or ()
        between = ["error_code > %s AND error_code < %s"] * (len(excluded) - 1)
        ranges = ["error_code < %s", *between, "error_code > %s"]
        # Each code ends one range and starts the next.
        codes = sorted([*excluded, *excluded])
    bound = f"LIMIT {_SCAN_LIMIT + 1}"
    parts = (f"(SELECT id FROM {MAIL.table} WHERE {each} ORDER BY error_code {bound})" for each in ranges)
    rows = cursor.execute(f"SELECT id FROM ({' UNION ALL '.join(parts)}) m {bound}", codes, prepare=False)
    ids = [row["id"] for row in rows]
    return ids, len(ids) <= _SCAN_LIMIT


def list_error_codes(cursor: Cursor[dict[str, Any]]) -> list[str]:
    """Return the error codes that stored emails have."""
    return [row["code"] for row in cursor.execute(_ERROR_CODES_SQL)]


def find_newest_ids_by_error_code(cursor: Cursor[dict[str, Any]], codes: Sequence[str], limit: int) -> list[UUID]:
    """Return the ids of the newest emails with each code. The codes have equal shares of ``limit``."""
    rows = cursor.execute(
        # A range keeps the planner from scanning the index on created_at for a code that it takes to be common.
        f"""SELECT m.id FROM unnest(%s::text[]) code, LATERAL (
                SELECT id FROM {MAIL.table} WHERE error_code BETWEEN code AND code
                ORDER BY error_code DESC, created_at DESC LIMIT %s) m""",
        [list(codes), max(1, limit // max(1, len(codes)))],
        prepare=False,
    )
    return [row["id"] for row in rows]


def search_rare_failures(
    cursor: Cursor[dict[str, Any]], criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any], limit: int
) -> Sequence[dict[str, Any]] | None:
    """Return one page of matching emails, found through the index on their error code.

    Returns None if the filter does not restrict the error code, or if too many emails have a matching code.
    """
    if criteria.error_code is None and not criteria.error_codes and not criteria.excluded_error_codes:
        return None
    ids, is_complete = find_ids_by_error_code(cursor, criteria)
    if not is_complete:
        return None
    conditions, parameters = criteria.to_sql()
    # Without OFFSET 0, the planner may scan the whole sort index.
    sql = f"""SELECT {build_select_list_sql(MAIL, order)}
        FROM (SELECT {_SEARCH_COLUMNS} FROM {MAIL.table} WHERE id = ANY (%(ids)s) OFFSET 0) m
        WHERE {" AND ".join([*conditions, *order.build_after_cursor_sql(position)])}
        ORDER BY {order.order_by_sql} LIMIT %(limit)s"""
    return cursor.execute(sql, parameters | {**position, "limit": limit, "ids": ids}, prepare=False).fetchall()


def scan_messages(
    cursor: Cursor[dict[str, Any]], criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any], limit: int
) -> tuple[Sequence[dict[str, Any]], str | None]:
    """Scan a limited number of messages for one page of matches, and return ``(rows, next_cursor)``.

    The cursor is set only if the scan limit ended the page before it was full.
    """
    conditions, parameters = criteria.to_sql()
    # The last scanned row is returned even if it does not match, because the next page must start from it.
    rows = cursor.execute(
        f"""SELECT * FROM (
                SELECT m.*, {" AND ".join(["true", *conditions])} AS matches,
                    row_number() OVER (ORDER BY {order.order_by_sql} ROWS UNBOUNDED PRECEDING) = %(limit)s AS is_last
                FROM ({build_scan_sql(criteria, order, position)}) m) m
            WHERE m.matches OR m.is_last ORDER BY {order.order_by_sql} LIMIT {limit:d}""",
        parameters | {**position, "limit": _SCAN_LIMIT},
    ).fetchall()
    matches = [row for row in rows if row["matches"]]
    if len(matches) < limit and rows and rows[-1]["is_last"]:
        return matches, encode_cursor(order, rows[-1])
    return matches, None


def build_scan_sql(criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any]) -> str:
    """Return a query for the first ``limit`` rows to examine, using only the conditions that an index serves."""
    indexed, _ = MessageFilter(status=criteria.implied_status, outbox=criteria.outbox).to_sql()
    indexed += criteria.build_entity_conditions_sql()
    if criteria.account is not None and criteria.implied_status is Status.PENDING:
        # This may read the whole queue, but the backlogs of other accounts would otherwise use up the limit.
        indexed.append("m.account = %(account)s")
    bounds = [*criteria.build_time_conditions_sql(order.column), *order.build_after_cursor_sql(position)]
    columns = f"{build_searchable_columns_sql(criteria.outbox)}, m.{order.column}::text AS place"
    return build_page_sql(criteria.outbox, order, [*indexed, *bounds], columns)


def _build_limited_scan_sql(
    criteria: MessageFilter, order: SortOrder, branches: Sequence[str], conditions: Sequence[str]
) -> str:
    """Return a query that looks for matching emails by scanning a limited number of rows in sort order.

    For each SQL condition in ``branches``, the query scans at most ``_SCAN_LIMIT`` rows.
    """
    match = ""
    if criteria.subject is not None:
        match = " AND (SELECT s.words FROM email_search s WHERE s.message_id = m.id) @@ %(words)s::tsquery"
    elif criteria.recipients:
        match = f" AND {WORDS_MATCH_SQL}"
    parts = (
        f"""(SELECT {build_select_list_sql(MAIL, order)} FROM (
                SELECT {_SEARCH_COLUMNS} FROM {MAIL.table} m WHERE {branch}
                ORDER BY {order.order_by_sql} LIMIT {_SCAN_LIMIT}) m
            WHERE {" AND ".join(conditions) or "true"}{match} ORDER BY {order.order_by_sql} LIMIT %(limit)s)"""
        for branch in branches
    )
    bounds = ""
    if len(branches) > 1:
        # Stop where the scan of any branch ended, or that branch's later rows would be missing from the merged result.
        before = ">" if order.descending else "<"
        bounds = f"""WHERE NOT EXISTS (
            SELECT FROM ({_build_first_unscanned_row_sql(order, branches)}) u
            WHERE (u.at, u.id) {before} (m.{order.column}, m.id))"""
    return f"SELECT * FROM ({' UNION ALL '.join(parts)}) m {bounds} ORDER BY {order.order_by_sql} LIMIT %(limit)s"


def _build_first_unscanned_row_sql(order: SortOrder, branches: Sequence[str]) -> str:
    """Return a query that finds the first row beyond the scan limit, for each SQL condition in ``branches``.

    If the query returns no rows, the limited scan has covered every candidate email.
    """
    return " UNION ALL ".join(
        f"""(SELECT m.{order.column} AS at, m.id FROM {MAIL.table} m WHERE {branch}
            ORDER BY {order.order_by_sql} LIMIT 1 OFFSET {_SCAN_LIMIT})"""
        for branch in branches
    )


def _build_index_search_sql(
    criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any], conditions: Sequence[str]
) -> str:
    """Return a query that finds matching emails in the search index and among the newest emails not yet indexed."""
    columns = build_select_list_sql(MAIL, order)
    where = " AND ".join([*conditions, *order.build_after_cursor_sql(position)]) or "true"
    # Without OFFSET 0, the planner may scan the whole sort index and look up each row in the matches.
    row = f"LATERAL (SELECT {_SEARCH_COLUMNS} FROM {MAIL.table} r WHERE r.id = s.id OFFSET 0) m"
    parts = []
    if order.column in ("created_at", "sent_at"):
        # The matches are already in page order, so no other table rows are read.
        bounds = " AND ".join(
            [
                f"m.{order.column} IS NOT NULL",
                *criteria.build_time_conditions_sql(order.column),
                *order.build_after_cursor_sql(position),
            ]
        )
        parts.append(f"""
            SELECT {columns} FROM (SELECT * FROM found m WHERE {bounds} ORDER BY {order.order_by_sql}) s, {row}
            WHERE {where} ORDER BY s.{order.column} DESC, s.id DESC LIMIT %(limit)s""")
    if order != BY_AGE:
        # Every candidate must be read for sorting. An array of ids lets PostgreSQL read them in physical order.
        parts.append(f"""
            SELECT {columns} FROM (
                SELECT m.id FROM {MAIL.table} m
                WHERE m.id = ANY (ARRAY(SELECT f.id FROM found f WHERE f.sent_at IS NULL)) AND {where}
                ORDER BY {order.order_by_sql} LIMIT %(limit)s) s, {row}""")
    # Avoid a join, for which the planner may scan all of email_search.
    newest = f"""
        SELECT n.id FROM (
            SELECT id FROM {MAIL.table}
            WHERE created_at >= coalesce((SELECT newest_until FROM email_search_progress), '-infinity')
                - make_interval(secs => {LATE_SECONDS})
            ORDER BY created_at DESC, id DESC LIMIT {UNINDEXED_SEARCH_LIMIT}) n
        WHERE (SELECT true FROM email_search s WHERE s.message_id = n.id) IS NULL"""
    # SQL cannot render the subject of an email that is not indexed yet.
    if criteria.subject is None:
        parts.append(f"""
            SELECT {columns} FROM {MAIL.table} m
            WHERE m.id = ANY (ARRAY({newest})) AND {TERMS_SQL} @@ %(words)s::tsquery AND {where} OFFSET 0""")
    return f"""
        WITH found AS (
            SELECT message_id AS id, created_at, sent_at FROM email_search WHERE words @@ %(words)s::tsquery)
        SELECT * FROM ({" UNION ALL ".join(f"({part})" for part in parts)}) m
        ORDER BY {order.order_by_sql} LIMIT %(limit)s"""


def build_candidate_rows_sql(table: str) -> tuple[str, str]:
    """Return two subqueries that together select every email that could match a recipient search.

    The first selects the emails whose search index entry matches the ``words`` query parameter. The second selects
    the emails that are not indexed yet. ``table`` is the messages table or the archive table.
    """
    matching = "SELECT s.message_id FROM email_search s WHERE s.words @@ %(words)s::tsquery"
    missing = f"SELECT n.id FROM {table} n WHERE NOT EXISTS (SELECT FROM email_search s WHERE s.message_id = n.id)"
    return (
        f"(SELECT {_SEARCH_COLUMNS} FROM {table} WHERE id = ANY (ARRAY({matching})))",
        f"(SELECT {_SEARCH_COLUMNS} FROM {table} WHERE id = ANY (ARRAY({missing})))",
    )
