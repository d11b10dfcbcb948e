"""Delete delivery feedback whose email no longer exists."""

from collections.abc import Callable
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.search.terms import PROVIDER_ID_TSQUERY_SQL
from outbox_mail.outbox.retention import MAX_SECONDS, run_batches, sleep

_MIN_DAYS: Final = 7
"""The minimum retention period, which ensures that a repeated notification is recognized as a duplicate."""

# Feedback that arrived early has no message id, so its email is looked up in the search index.
_REMOVE: Final = f"""
    WITH seen AS MATERIALIZED (
        SELECT id, message_id, provider_message_id, received_at FROM email_feedback
        WHERE id > %(after)s::uuid ORDER BY id LIMIT %(limit)s),
    removed AS (
        DELETE FROM email_feedback WHERE id = ANY (ARRAY(
            SELECT m.id FROM seen m WHERE CASE
                WHEN m.received_at > now() - make_interval(days => {_MIN_DAYS}) THEN false
                WHEN m.message_id IS NOT NULL THEN coalesce(
                    (SELECT e.id FROM email_messages e WHERE e.id = m.message_id),
                    (SELECT a.id FROM email_messages_archive a WHERE a.id = m.message_id)) IS NULL
                WHEN m.provider_message_id IS NOT NULL THEN
                    (SELECT count(*) FROM email_search s WHERE s.words @@ {PROVIDER_ID_TSQUERY_SQL}) = 0
                ELSE true END))
        RETURNING id),
    last AS (SELECT count(*) AS seen, (array_agg(s.id ORDER BY s.id DESC))[1] AS id FROM seen s),
    passed AS (
        INSERT INTO email_template_retention (template, place, passed_at, passed_id)
        SELECT '', 'feedback', now(), CASE WHEN l.seen = %(limit)s THEN l.id END FROM last l
        ON CONFLICT (template, place) DO UPDATE SET (passed_at, passed_id) = ROW (now(), excluded.passed_id))
    SELECT l.seen, l.id::text, (SELECT count(*) FROM removed) FROM last l"""
_PROGRESS: Final = """
    SELECT passed_id, passed_id IS NULL AND passed_at > now() - interval '1 day'
    FROM email_template_retention WHERE place = 'feedback'"""


def apply_feedback_retention(
    connection: Connection[Any],
    *,
    batch_size: int,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Delete feedback that is over a week old and has no live or archived email. Return the number of rows deleted.

    The table is scanned once a day, and each run resumes where the previous run stopped.
    """
    after, finished_recently = connection.execute(_PROGRESS).fetchone() or (None, False)
    if finished_recently:
        return 0
    batches = run_batches(
        connection,
        _REMOVE,
        {},
        after=str(after or UUID(int=0)),
        batch_size=batch_size,
        max_seconds=max_seconds,
        wait=wait,
    )
    return sum(removed for _, _, removed in batches)
