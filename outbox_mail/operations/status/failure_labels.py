"""Read the recipient and entity by which support staff recognise a failed message."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.operations.row_loading import open_dict_cursor, read_column_privileges
from outbox_mail.outbox.own_names import describe_name
from outbox_mail.outbox.records import Outbox

_RECIPIENT_COLUMNS: Final = ("to", "cc", "bcc")
_COLUMNS: Final = (*_RECIPIENT_COLUMNS, "entity_type", "entity_id", "destination")


class FailureLabel(NamedTuple):
    """What identifies a message. A field is empty if the message lacks it, or the database role cannot read it.

    Recipients and entities are personal data, which viewers must not see.
    """

    recipients: Sequence[str] = ()
    entity: str = ""
    destination: str = ""


def read_failure_labels(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> dict[UUID, FailureLabel]:
    """Return a label for each id, even if its message has just been deleted."""
    labels = dict.fromkeys(ids, FailureLabel())
    if not ids:
        return labels
    with open_dict_cursor(connection) as cursor:
        is_readable = read_column_privileges(cursor, outbox.table)
        columns = ", ".join(f'"{name}"' for name in ("id", *_COLUMNS) if is_readable.get(name))
        for row in cursor.execute(f"SELECT {columns} FROM {outbox.table} WHERE id = ANY (%s)", [list(ids)]):
            recipients = [str(address) for name in _RECIPIENT_COLUMNS for address in row.get(name) or () if address]
            entity = ":".join(row[name] for name in ("entity_type", "entity_id") if row.get(name))
            labels[row["id"]] = FailureLabel(recipients, describe_name(entity), row.get("destination", ""))
    return labels
