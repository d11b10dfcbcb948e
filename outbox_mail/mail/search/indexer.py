"""Keep the ``email_search`` index table up to date.

New messages are indexed within a minute. An hourly full scan adds any messages that were missed. An entry
that was added before its email was sent is replaced afterwards, so that it includes the provider's message id and the
subject that was sent.

Each batch reads its emails and writes their entries while it holds the lock on ``email_search_progress``. Erasure takes
that lock before it updates the index, so a batch cannot bring back what was erased.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.subject_terms import HAS_SUBJECT_SQL, SUBJECT_TERMS_SQL, build_subject_terms
from outbox_mail.mail.search.terms import (
    ANY_PROVIDER_ID_QUERY,
    FOLDED_TERM_SQL,
    INDEXED_TERMS_SQL,
    LATE_SECONDS,
    NEEDS_FOLDING_SQL,
    TERMS_SQL,
    UNINDEXED_SEARCH_LIMIT,
)
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.outbox.cooperative import iterate_cooperatively
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS, set_transaction_parameters
from outbox_mail.outbox.retention import sleep
from outbox_mail.outbox.status import Status

RenderSubjects = Callable[[Sequence[UUID]], Mapping[UUID, str]]
"""Returns the subjects of emails by id. The next full scan retries any email that is omitted."""

MAX_SECONDS: Final = 45.0
BATCH_SIZE: Final = 2000
_REINDEX_BATCH_SIZE: Final = 500
"""Few enough emails that the renderer does not run out of time and omit some."""
_FULL_SCAN_INTERVAL_SECONDS: Final = 3600.0
"""The interval between the end of one full scan and the start of the next."""
_PAUSE_SHARE: Final = 0.2
_FIRST_ID: Final = UUID(int=0)
_LAST_ID: Final = UUID(int=2**128 - 1)

_MISSING: Final = "NOT EXISTS (SELECT FROM email_search s WHERE s.message_id = m.id)"
# Without OFFSET 0, the planner may read the whole table to join it.
_ADD: Final = f"""INSERT INTO email_search (message_id, created_at, sent_at, words)
    SELECT m.id, m.created_at, m.sent_at, {INDEXED_TERMS_SQL} || array_to_tsvector(string_to_array(new.terms, ' '))
    FROM unnest(%(ids)b::uuid[], %(terms)b::text[]) new (id, terms), LATERAL (
        SELECT id, created_at, sent_at, "to", cc, bcc, template, provider_message_id
        FROM {MAIL.table} WHERE id = new.id OFFSET 0) m
    ON CONFLICT DO NOTHING"""

_NEWEST: Final = f"""
    SELECT created_at, id FROM {MAIL.table} WHERE (created_at, id) > (%(at)s, %(id)s)
    ORDER BY created_at, id LIMIT 1 OFFSET %(limit)s - 1"""
_MISSING_NEWEST: Final = f"""
    SELECT m.id FROM {MAIL.table} m
    WHERE (m.created_at, m.id) > (%(at)s, %(id)s) AND (m.created_at, m.id) <= (%(last_at)s, %(last_id)s)
        AND {_MISSING}"""

RECENTLY_SENT_SQL: Final = f"""
    SELECT id, provider_message_id FROM {MAIL.table}
    WHERE status = '{Status.SENT}' AND sent_at >= coalesce(
        (SELECT newest_until FROM email_search_progress), '-infinity') - make_interval(secs => {LATE_SECONDS})
    ORDER BY sent_at DESC LIMIT {UNINDEXED_SEARCH_LIMIT}"""
"""A query for the sent emails whose provider id may not be in the search index yet."""
_REMOVE_RECENTLY_SENT: Final = f"""
    DELETE FROM email_search WHERE message_id = ANY (ARRAY(SELECT id FROM ({RECENTLY_SENT_SQL}) sent))
        AND sent_at IS NULL RETURNING message_id"""

_SOURCES: Final = {MAIL.table: "id", MAIL.archive: "id", "email_search": "message_id"}
_NEXT_IDS: Final = " UNION ALL ".join(
    f"(SELECT {id_} AS id FROM {table} WHERE {id_} > %(after)s ORDER BY {id_} LIMIT %(limit)s)"
    for table, id_ in _SOURCES.items()
)
_LAST_ID_OF_BATCH: Final = f"SELECT id FROM ({_NEXT_IDS}) next ORDER BY id LIMIT 1 OFFSET %(limit)s - 1"
_MISSING_IN_BATCH: Final = f"SELECT m.id FROM {MAIL.table} m WHERE m.id > %(after)s AND m.id <= %(last)s AND {_MISSING}"
# Lists do not include archived emails, so their subjects are not rendered.
_ADD_ARCHIVED_BATCH: Final = f"""INSERT INTO email_search (message_id, created_at, sent_at, words)
    SELECT m.id, m.created_at, m.sent_at, {INDEXED_TERMS_SQL} FROM {MAIL.archive} m
    WHERE m.id > %(after)s AND m.id <= %(last)s AND {_MISSING} ON CONFLICT DO NOTHING"""
_IS_DELETED: Final = f"""NOT EXISTS (SELECT FROM {MAIL.table} m WHERE m.id = s.message_id)
        AND NOT EXISTS (SELECT FROM {MAIL.archive} m WHERE m.id = s.message_id)"""
_REMOVE_BATCH: Final = f"""
    DELETE FROM email_search s WHERE s.message_id > %(after)s AND s.message_id <= %(last)s AND {_IS_DELETED}"""
# The subqueries run only for entries that may be outdated, so the scan does not read every message row.
_REMOVE_OUTDATED: Final = f"""
    DELETE FROM email_search s WHERE s.message_id > %(after)s AND s.message_id <= %(last)s
        AND CASE WHEN s.sent_at IS NULL OR NOT s.words @@ $${ANY_PROVIDER_ID_QUERY}$$::tsquery THEN coalesce(
            (SELECT m.sent_at FROM {MAIL.table} m WHERE m.id = s.message_id),
            (SELECT m.sent_at FROM {MAIL.archive} m WHERE m.id = s.message_id)) IS NOT NULL END"""
_REMOVE_WITHOUT_SUBJECT: Final = f"""
    DELETE FROM email_search s WHERE s.message_id > %(after)s AND s.message_id <= %(last)s
        AND CASE WHEN NOT {HAS_SUBJECT_SQL} THEN (SELECT true FROM {MAIL.table} m WHERE m.id = s.message_id) END"""
# The entry is extended instead of replaced, because an archived email's subject would not be rendered again.
_ADD_FOLDED_TERMS: Final = f"""
    UPDATE email_search s SET words = s.words || array_to_tsvector(ARRAY[{FOLDED_TERM_SQL}]) || coalesce(
        (SELECT {TERMS_SQL} FROM {MAIL.table} m WHERE m.id = s.message_id),
        (SELECT {TERMS_SQL} FROM {MAIL.archive} m WHERE m.id = s.message_id), '')
    WHERE s.message_id > %(after)s AND s.message_id <= %(last)s AND {NEEDS_FOLDING_SQL}"""
_REMOVE_SUBJECT_TERMS: Final = f"""
    UPDATE email_search s SET words = ts_delete(s.words, {SUBJECT_TERMS_SQL})
    WHERE s.message_id = ANY (%s) AND CASE WHEN {HAS_SUBJECT_SQL} THEN true END RETURNING s.message_id"""
_ADD_SUBJECT_TERMS: Final = """
    UPDATE email_search s SET words = s.words || array_to_tsvector(string_to_array(new.terms, ' '))
    FROM unnest(%b::uuid[], %b::text[]) new (id, terms) WHERE s.message_id = new.id"""


def update_search_index(
    connection: Connection[Any],
    *,
    batch_size: int = BATCH_SIZE,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
    render_subjects: RenderSubjects | None = None,
) -> int:
    """Add new messages to the search index, then start or resume the hourly full scan if it is due.

    The full scan adds missed messages, replaces outdated entries and removes those of deleted messages. The run stops
    after ``max_seconds`` or when the ``wait`` callback returns True, and the next call resumes it. Concurrent calls
    are safe. Returns the number of new messages added, which excludes those that the full scan finds.

    Subjects are indexed only if ``render_subjects`` is given.
    """
    connection.execute("INSERT INTO email_search_progress DEFAULT VALUES ON CONFLICT DO NOTHING")
    deadline = time.monotonic() + max_seconds
    total = 0
    for index in (_index_new_messages, _run_full_scan):
        started_at = time.monotonic()
        for added in index(connection, batch_size, render_subjects):
            total += added
            now = time.monotonic()
            if now > deadline or wait(_PAUSE_SHARE * (now - started_at)):
                return total
            started_at = time.monotonic()
    return total


def remove_from_index(connection: Connection[Any], ids: Sequence[UUID]) -> None:
    """Remove deleted messages from the search index. Ids that are still in the outbox or archive are ignored.

    Waits for any indexing batch in progress, which may have read the messages before they were deleted.
    """
    with connection.transaction():
        connection.execute("SELECT FROM email_search_progress FOR UPDATE")
        connection.execute(f"DELETE FROM email_search s WHERE s.message_id = ANY (%s) AND {_IS_DELETED}", [list(ids)])


def reindex_subjects(connection: Connection[Any], templates: Collection[str], render_subjects: RenderSubjects) -> None:
    """Replace the indexed subjects of the templates' emails, so that they stay searchable without their secrets.

    A subject that cannot be rendered here is removed, and the full scan is restarted to try it again.
    """
    # The subject of a secret pre-rendered email is never indexed.
    names = [name for name in templates if name != PRERENDERED]
    if not names:
        return
    for table in (MAIL.table, MAIL.archive):
        next_ids = f"SELECT id FROM {table} WHERE id > %s AND template = ANY (%s) ORDER BY id LIMIT %s"
        after = _FIRST_ID
        while ids := [id_ for (id_,) in connection.execute(next_ids, [after, names, _REINDEX_BATCH_SIZE])]:
            _replace_subject_terms(connection, ids, render_subjects)
            after = ids[-1]


def _replace_subject_terms(connection: Connection[Any], ids: list[UUID], render_subjects: RenderSubjects) -> None:
    with connection.transaction():
        connection.execute("SELECT FROM email_search_progress FOR UPDATE")
        removed = [id_ for (id_,) in connection.execute(_REMOVE_SUBJECT_TERMS, [ids])]
        terms = {}
        for id_, subject in render_subjects(removed).items():
            # An empty subject may only mean that this process lacks the workers' templates or hook.
            if subject:
                terms[id_] = " ".join(build_subject_terms(subject))
        connection.execute(_ADD_SUBJECT_TERMS, [list(terms), list(terms.values())])
        if len(terms) < len(removed):
            connection.execute("UPDATE email_search_progress SET passed_id = %s", [_FIRST_ID])


def _add_entries(connection: Connection[Any], ids: Sequence[UUID], render_subjects: RenderSubjects | None) -> int:
    """Add the entries of the given emails, and return their number."""
    added = 0
    for start in range(0, len(ids), BATCH_SIZE):
        batch = list(ids[start : start + BATCH_SIZE])
        terms = dict.fromkeys(batch, "")
        if render_subjects is not None:
            for id_, subject in iterate_cooperatively(render_subjects(batch).items()):
                terms[id_] = " ".join(build_subject_terms(subject))
        added += connection.execute(_ADD, {"ids": list(terms), "terms": list(terms.values())}).rowcount
    return added


def _index_new_messages(
    connection: Connection[Any], batch_size: int, render_subjects: RenderSubjects | None
) -> Iterator[int]:
    at, id_, more = None, _FIRST_ID, True
    while more:
        with connection.transaction():
            set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
            progress = connection.execute(
                f"""SELECT coalesce(newest_until, (
                            SELECT created_at FROM {MAIL.table} ORDER BY created_at DESC
                            LIMIT 1 OFFSET {UNINDEXED_SEARCH_LIMIT}
                        ), now()) - make_interval(secs => %s), now()
                    FROM email_search_progress FOR UPDATE SKIP LOCKED""",
                [LATE_SECONDS],
            ).fetchone()
            if progress is None:
                return
            begin_at, now = progress
            if at is None:
                recently_sent = [sent_id for (sent_id,) in connection.execute(_REMOVE_RECENTLY_SENT)]
                _add_entries(connection, recently_sent, render_subjects)
            after = {"at": at or begin_at, "id": id_}
            last = connection.execute(_NEWEST, after | {"limit": batch_size}).fetchone()
            more = last is not None
            at, id_ = last or (datetime.max.replace(tzinfo=UTC), _LAST_ID)
            missing = connection.execute(_MISSING_NEWEST, after | {"last_at": at, "last_id": id_})
            added = _add_entries(connection, [new_id for (new_id,) in missing], render_subjects)
            # Rows inserted with raw SQL may have a created_at in the future.
            connection.execute("UPDATE email_search_progress SET newest_until = %s", [min(at, now)])
        yield added


def _run_full_scan(
    connection: Connection[Any], batch_size: int, render_subjects: RenderSubjects | None
) -> Iterator[int]:
    after = _FIRST_ID
    while after != _LAST_ID:
        with connection.transaction():
            progress = connection.execute(
                """SELECT passed_id, coalesce(complete_at < now() - make_interval(secs => %s), true)
                    FROM email_search_progress FOR UPDATE SKIP LOCKED""",
                [_FULL_SCAN_INTERVAL_SECONDS],
            ).fetchone()
            if progress is None or (progress[0] is None and not progress[1]):
                return
            after = _sync_index_batch(connection, progress[0] or _FIRST_ID, batch_size, render_subjects)
            connection.execute("UPDATE email_search_progress SET passed_id = %s", [after])
            if after == _LAST_ID:
                connection.execute("UPDATE email_search_progress SET passed_id = NULL, complete_at = now()")
        yield 0


def _sync_index_batch(
    connection: Connection[Any], after: UUID, batch_size: int, render_subjects: RenderSubjects | None
) -> UUID:
    """Bring the search index up to date for one batch of messages, and return the last message id in the batch."""
    set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
    found = connection.execute(_LAST_ID_OF_BATCH, {"after": after, "limit": batch_size}).fetchone()
    bounds = {"after": after, "last": found[0] if found else _LAST_ID}
    connection.execute(_REMOVE_OUTDATED, bounds)
    if render_subjects is not None:
        connection.execute(_REMOVE_WITHOUT_SUBJECT, bounds)
    missing = [id_ for (id_,) in connection.execute(_MISSING_IN_BATCH, bounds)]
    _add_entries(connection, missing, render_subjects)
    connection.execute(_ADD_ARCHIVED_BATCH, bounds)
    connection.execute(_REMOVE_BATCH, bounds)
    connection.execute(_ADD_FOLDED_TERMS, bounds)
    return bounds["last"]
