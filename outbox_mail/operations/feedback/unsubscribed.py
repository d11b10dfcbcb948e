"""List and import the categories from which people have unsubscribed. Nothing here reads a link's token."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from functools import partial
from itertools import batched
from operator import attrgetter
from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.operations.feedback.address_search import AddressSearch

_BATCH_SIZE: Final = 5000
_LIST_SQL: Final = f"""
    SELECT address, account, category, unsubscribed_at FROM email_subscriptions
    WHERE unsubscribed_at IS NOT NULL AND {AddressSearch.build_condition("address")}
        AND account = coalesce(%(only_account)s, account)
        AND (address, account, category) > (%(address)s, %(account)s, %(category)s)
    ORDER BY address, account, category LIMIT %(limit)s"""
_STORE_SQL: Final = """
    INSERT INTO email_subscriptions AS s (address, account, category, unsubscribed_at)
    SELECT *, now() FROM unnest(%b::text[], %b::text[], %b::text[])
    ON CONFLICT (address, account, category) DO UPDATE SET unsubscribed_at = now() WHERE s.unsubscribed_at IS NULL"""


class Subscription(NamedTuple):
    """The key of a person's choice. ``account`` is empty for email that has no account."""

    address: str
    account: str
    category: str


class Unsubscribed(NamedTuple):
    """A category that a person has left."""

    subscription: Subscription
    unsubscribed_at: datetime


def list_unsubscribed(
    connection: Connection[Any], search: str, *, account: str | None = None, limit: int
) -> list[Unsubscribed]:
    """Return the categories that the addresses which contain ``search`` have left, of one account or of all."""
    term = AddressSearch(search)
    fetch_page = partial(_fetch_page, connection, search=term.key, account=account, limit=limit)
    return term.collect(fetch_page, attrgetter("subscription.address"), limit)


def iter_unsubscribed(connection: Connection[Any]) -> Iterator[Unsubscribed]:
    """Yield every category that anyone has left, reading one page at a time."""
    last = None
    while page := _fetch_page(connection, last, search="", account=None, limit=_BATCH_SIZE):
        yield from page
        last = page[-1]


def has_unsubscribed(connection: Connection[Any]) -> bool:
    """Return whether anyone has left a category."""
    return connection.execute("SELECT FROM email_subscriptions WHERE unsubscribed_at IS NOT NULL LIMIT 1").rowcount > 0


def store_unsubscribed(connection: Connection[Any], subscriptions: Iterable[Subscription]) -> int:
    """Unsubscribe people in the caller's transaction, and return how many choices changed. Existing links remain."""
    # Concurrent transactions that lock rows in the same order cannot deadlock.
    return sum(
        connection.execute(_STORE_SQL, [*map(list, zip(*batch, strict=True))]).rowcount
        for batch in batched(sorted(set(subscriptions)), _BATCH_SIZE, strict=False)
    )


def _fetch_page(
    connection: Connection[Any], last: Unsubscribed | None, *, search: str, account: str | None, limit: int
) -> list[Unsubscribed]:
    after = last.subscription if last else Subscription("", "", "")
    rows = connection.execute(_LIST_SQL, {"search": search, "only_account": account, "limit": limit, **after._asdict()})
    return [Unsubscribed(Subscription(*key), unsubscribed_at) for *key, unsubscribed_at in rows]
