"""Find the channel that an id belongs to, and explain why a channel has no message with an id."""

from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from outbox_mail.errors import NotFoundError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from psycopg import Connection

_ID_COLUMNS: Final = (
    (MAIL, MAIL.table, "id"),
    (MAIL, MAIL.archive, "id"),
    (EVENTS, "outbox_events", "id"),
    (EVENTS, EVENTS.table, "id"),
    (EVENTS, EVENTS.table, "event_id"),
    (EVENTS, EVENTS.archive, "id"),
    (EVENTS, EVENTS.archive, "event_id"),
)
_UUID_TIME_SHIFT: Final = 80
"""A UUIDv7 starts with its creation time in milliseconds, which is followed by this many bits."""


def find_channel(connection: Connection[Any], id_: UUID) -> Outbox | None:
    """Return the channel that has an email, event or delivery with this id, even an archived one."""
    for outbox, table, column in _ID_COLUMNS:
        if _has_row(connection, table, f"{column} = %s", id_):
            return outbox
    return None


def build_not_found_error(connection: Connection[Any], id_: UUID, outbox: Outbox) -> NotFoundError:
    """Return the error for an id that is not in the channel's table, with the cause as far as it is known."""
    channel = find_channel(connection, id_)
    if channel is not None:
        if channel is outbox:
            problem = f"the {outbox.noun} {id_} is archived and cannot be changed"
        else:
            problem = f"{id_} belongs to an {channel.noun}, but this command is for {outbox.plural_noun}"
        return NotFoundError(f"id: {problem}").with_advice(cli=f"For details, run: {channel.command_prefix} show {id_}")
    if _has_row(connection, "outbox_journal", "action = 'erase' AND message_ids @> ARRAY[%s::uuid]", id_):
        advice = "An operator erased it"
    elif _is_old_enough_for_retention(connection, id_, outbox):
        advice = "Check the id. Old messages are removed when their retention period ends"
    else:
        advice = "Check the id, the database, and that the application committed its transaction"
    return NotFoundError(f"id: there is no message {id_}. {advice}")


def _is_old_enough_for_retention(connection: Connection[Any], id_: UUID, outbox: Outbox) -> bool:
    """Return whether retention is a plausible cause: the id is not from the last day, and no older message remains."""
    if id_.version != 7:
        return True
    # The workers' retention settings are not known here, but retention removes the oldest messages first.
    return _has_row(
        connection,
        outbox.table,
        f"""status = '{Status.SENT}' HAVING to_timestamp(%s) < least(min(sent_at), now() - interval '1 day')""",
        (id_.int >> _UUID_TIME_SHIFT) / 1000,
    )


def _has_row(connection: Connection[Any], table: str, condition: str, value: object) -> bool:
    return connection.execute(f"SELECT 1 FROM {table} WHERE {condition} LIMIT 1", [value]).fetchone() is not None
