"""Inserts rows with idempotency keys in a SERIALIZABLE transaction, without looking up the keys first.

At that isolation level, a lookup takes a predicate lock on a whole index page, so transactions with unrelated keys
would fail with SQLSTATE 40001. ``ON CONFLICT DO NOTHING`` finds a used key without taking such a lock.
"""

from collections.abc import Callable, Generator
from typing import Final

from outbox_mail.outbox.write.drivers import Rows, Statement

SERIALIZABLE_TRANSACTION_SQL: Final = """
    SELECT CASE WHEN current_setting('transaction_isolation') = 'serializable' THEN pg_current_xact_id()::text END"""
"""SQL that returns the id of the current transaction if it is SERIALIZABLE, and NULL otherwise."""


def try_insert_without_lookup(
    transaction_id: str, insert: Statement, is_complete: Callable[[Rows], bool]
) -> Generator[Statement, Rows, Rows | None]:
    """Run ``insert`` in a savepoint, and return its result if ``is_complete`` confirms that no key was in use.

    Otherwise nothing is written and None is returned, so the caller must look up the keys. ``transaction_id`` is the
    result of ``SERIALIZABLE_TRANSACTION_SQL`` in an earlier statement.
    """
    [(current_id,)] = yield Statement(SERIALIZABLE_TRANSACTION_SQL, {})
    if current_id != transaction_id:
        return None  # The connection is in autocommit mode, which has no savepoints.
    yield Statement("SAVEPOINT outbox_mail_insert", {}, returns_rows=False)
    written = yield insert
    complete = is_complete(written)
    if not complete:
        yield Statement("ROLLBACK TO SAVEPOINT outbox_mail_insert", {}, returns_rows=False)
    yield Statement("RELEASE SAVEPOINT outbox_mail_insert", {}, returns_rows=False)
    return written if complete else None
