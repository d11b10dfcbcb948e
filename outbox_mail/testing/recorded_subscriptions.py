"""Keeps the choices that a test makes from later tests, and stands in for their table on SQLite."""

import json
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

import psycopg

from outbox_mail.mail.subscriptions.choices import LIST_SQL, UNSUBSCRIBE_SQL
from outbox_mail.mail.subscriptions.links import FIND_OR_CREATE_SQL, SubscriptionKey
from outbox_mail.outbox.db.qualifying_cursor import use_qualifying_cursors
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.testing.connections import get_database_url
from outbox_mail.testing.recorded_table import RecordedTable
from outbox_mail.testing.sqlite_outbox import SqliteOutbox

# Locked rows are skipped, so that a transaction left open does not block the next test.
_DELETE_SQL: Final = """
    DELETE FROM email_subscriptions WHERE token IN (
        SELECT token FROM email_subscriptions
        WHERE address = %(address)s AND account = %(account)s AND category = %(category)s FOR UPDATE SKIP LOCKED)"""


class _Choice(NamedTuple):
    id: UUID
    key: SubscriptionKey
    is_unsubscribed: bool


class RecordedSubscriptions(RecordedTable):
    """Runs the statements of ``unsubscribe()`` and its companions."""

    def __init__(self, sqlite: SqliteOutbox) -> None:
        self._sqlite = sqlite
        self._choices: Final[list[_Choice]] = []
        self._tokens: Final[defaultdict[SubscriptionKey, UUID]] = defaultdict(uuid4)
        self._used_keys: Final[defaultdict[str, set[SubscriptionKey]]] = defaultdict(set)
        """The subscriptions that the test has used in PostgreSQL, by database URL."""

    def find_in_memory(self, key: SubscriptionKey) -> tuple[str, bool]:
        """Return a subscription's token, and whether the person has unsubscribed."""
        return self._tokens[key].hex, key in self._list_unsubscribed()

    def record_use(self, database_url: str, key: SubscriptionKey) -> None:
        """Delete this subscription after the test, which may follow its link."""
        self._used_keys[database_url].add(key)

    def delete_committed_rows(self) -> None:
        """Delete the subscriptions that the test has used in PostgreSQL."""
        for url, keys in self._used_keys.items():
            # A test may have dropped its database by now.
            with suppress(psycopg.Error), psycopg.connect(url, autocommit=True) as connection:
                use_qualifying_cursors(connection)
                for key in keys:
                    connection.execute(_DELETE_SQL, key._asdict())

    def _record(self, connection: Any, statement: Statement) -> None:
        if statement.sql != LIST_SQL:
            self.record_use(get_database_url(connection), _read_key(statement))

    def _execute(self, connection: Any, statement: Statement) -> Rows:
        given = statement.parameters
        if statement.sql == FIND_OR_CREATE_SQL:
            return [(*_read_key(statement), *self.find_in_memory(_read_key(statement)))]
        if statement.sql == LIST_SQL:
            person = given["address"], given["account"]
            return [(key.category,) for key in self._list_unsubscribed() if (key.address, key.account) == person]
        change_id = self._sqlite.track_change(connection)
        self._choices.append(_Choice(change_id, _read_key(statement), is_unsubscribed=statement.sql == UNSUBSCRIBE_SQL))
        return []

    def _list_unsubscribed(self) -> set[SubscriptionKey]:
        latest = {each.key: each for each in self._choices if self._sqlite.committed.get(each.id, True)}
        return {key for key, choice in latest.items() if choice.is_unsubscribed}


def _read_key(statement: Statement) -> SubscriptionKey:
    if statement.sql == FIND_OR_CREATE_SQL:
        return SubscriptionKey(*json.loads(statement.parameters["keys"])[0])
    return SubscriptionKey(**statement.parameters)
