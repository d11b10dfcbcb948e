"""Match delivery feedback to emails, by the outbox's id, the Message-ID or the provider's id."""

import re
from collections.abc import Collection
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row, tuple_row

from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.mail.feedback.references import EMAILS_SQL, EmailReference, read_email_references
from outbox_mail.mail.search.indexer import RECENTLY_SENT_SQL
from outbox_mail.mail.search.terms import PROVIDER_ID_SQL, build_provider_id_tsquery

_GENERATED_MESSAGE_ID: Final = re.compile(r"\s*<?([0-9a-f]{32})@")
_FETCH_COPIED: Final = " UNION ALL ".join(
    f"""SELECT id, "to" FROM {table} WHERE id = ANY (%(ids)s) AND cardinality(cc || bcc) > 0"""
    for table in ("email_messages", "email_messages_archive")
)
# OFFSET 0 keeps the lookups in this order, so that each one uses an index.
_FIND_INDEXED: Final = f"""
    SELECT wanted.id, m.id FROM unnest(%s::text[], %s::text[]) wanted (id, words),
        LATERAL (SELECT message_id FROM email_search WHERE words @@ wanted.words::tsquery OFFSET 0) s,
        LATERAL (SELECT * FROM ({EMAILS_SQL}) e WHERE e.id = s.message_id OFFSET 0) m
    WHERE {PROVIDER_ID_SQL} = wanted.id ORDER BY m.id"""
_FIND_RECENT: Final = f"""
    SELECT {PROVIDER_ID_SQL}, m.id FROM ({RECENTLY_SENT_SQL}) m WHERE {PROVIDER_ID_SQL} = ANY (%s) ORDER BY m.id"""


def fetch_email_references(connection: Connection[Any], ids: Collection[UUID]) -> dict[UUID, EmailReference]:
    """Return the identifiers of the given emails, omitting emails that do not exist."""
    if not ids:
        return {}
    with connection.cursor(row_factory=dict_row) as cursor:
        return read_email_references(cursor, ids)


def find_emails_by_header(connection: Connection[Any], headers: Collection[str]) -> dict[str, UUID]:
    """Return the email id for each ``Message-ID`` that the outbox generated, whether or not the email is sent yet."""
    ids = {header: UUID(found[1]) for header in headers if (found := _GENERATED_MESSAGE_ID.match(header))}
    # Providers and applications generate Message-IDs of the same form.
    emails = fetch_email_references(connection, set(ids.values()))
    return {header: id_ for header, id_ in ids.items() if id_ in emails}


def fetch_copied_recipients(connection: Connection[Any], ids: Collection[UUID]) -> set[tuple[UUID, str]]:
    """Return the email id and normalized address of each To recipient whose email also has a Cc or Bcc recipient."""
    if not ids:
        return set()
    with connection.cursor(row_factory=tuple_row) as cursor:
        rows = cursor.execute(_FETCH_COPIED, {"ids": list(ids)})
        return {(id_, normalize_recipient(address)) for id_, to in rows for address in to if isinstance(address, str)}


def find_emails_by_provider_id(connection: Connection[Any], provider_ids: Collection[str]) -> dict[str, UUID]:
    """Return the email id for each of the normalized provider ids that belongs to a sent email.

    The lookup uses the search index, because an index on the messages table would slow down every send.
    """
    if not provider_ids:
        return {}
    wanted = list(provider_ids)
    with connection.cursor(row_factory=tuple_row) as cursor:
        queries = list(map(build_provider_id_tsquery, wanted))
        found: dict[str, UUID] = dict(cursor.execute(_FIND_INDEXED, [wanted, queries]).fetchall())
        if missing := [each for each in wanted if each not in found]:
            found.update(cursor.execute(_FIND_RECENT, [missing]).fetchall())
    return found
