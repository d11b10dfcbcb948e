"""The identifiers by which feedback refers to an email."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.mail.copied_recipients import list_copied_addresses
from outbox_mail.mail.search.terms import normalize_provider_id

if TYPE_CHECKING:
    from psycopg import Cursor

EMAILS_SQL: Final = " UNION ALL ".join(
    f'SELECT id, provider_message_id, entity_type, entity_id, account, "to", cc, bcc FROM {table}'
    for table in ("email_messages", "email_messages_archive")
)
"""A query for the identifiers of all live and archived emails."""

BELONGS_TO_EMAILS_SQL: Final = (
    "(message_id = ANY (%(ids)s) OR message_id IS NULL AND provider_message_id = ANY (%(provider_ids)s))"
)
"""A condition on ``email_feedback`` that also matches feedback received before its email was recorded as sent."""


def build_email_feedback_sql(columns: str) -> str:
    """Return a query for the feedback that ``BELONGS_TO_EMAILS_SQL`` would match for the email aliased as ``m``."""
    # OFFSET 0 keeps the planner from reading every notification without a message id.
    return f"""SELECT {columns} FROM email_feedback WHERE message_id = m.id
        UNION ALL SELECT {columns} FROM (
            SELECT message_id, {columns} FROM email_feedback
            WHERE provider_message_id = ANY (string_to_array(translate(m.provider_message_id, '<>', ''), ', '))
            OFFSET 0) early
        WHERE message_id IS NULL"""


class EmailReference(NamedTuple):
    """The identifiers of a live or archived email."""

    provider_ids: list[str]
    """The provider's ids. An SMTP email has several if its recipients were split across transactions."""
    entity: tuple[str, str] | None
    account: str | None = None
    copied_addresses: frozenset[str] = frozenset()


def read_email_references(cursor: Cursor[dict[str, Any]], ids: Collection[UUID]) -> dict[UUID, EmailReference]:
    """Return the identifiers of the given emails, omitting emails that do not exist."""
    return {
        row["id"]: EmailReference(
            list(filter(None, map(normalize_provider_id, (row["provider_message_id"] or "").split(", ")))),
            (row["entity_type"], row["entity_id"]) if row["entity_type"] and row["entity_id"] else None,
            row["account"],
            list_copied_addresses(row),
        )
        for row in cursor.execute(f"SELECT * FROM ({EMAILS_SQL}) m WHERE id = ANY (%s)", [list(ids)])
    }
