"""Find a person's emails that are not due yet, for which an erasure does not wait."""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import ERASED_ADDRESS_SUFFIX
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.privacy.linked_records import is_same_mailbox
from outbox_mail.operations.privacy.mentions import begin_unlimited_transaction
from outbox_mail.outbox.status import Status

_SCHEDULED_SQL: Final = f"""SELECT id, "to" || cc || bcc FROM {MAIL.table}
    WHERE id = ANY (%s) AND status = '{Status.PENDING}' AND send_at > now() ORDER BY id"""


class ScheduledEmails(NamedTuple):
    """The scheduled emails that concern a person."""

    alone: Sequence[UUID]
    """Those that nobody else receives, which erasure cancels."""
    shared: Sequence[UUID]
    """Those that go to another address, which are still sent."""


def find_scheduled_emails(connection: Connection[Any], ids: Iterable[UUID], address: str) -> ScheduledEmails:
    """Return those of the given emails whose ``send_at`` is in the future."""
    alone, shared = [], []
    with begin_unlimited_transaction(connection):
        for id_, recipients in connection.execute(_SCHEDULED_SQL, [list(ids)]):
            # An earlier erasure leaves a placeholder, which receives nothing.
            if all(is_same_mailbox(each, address) or str(each).endswith(ERASED_ADDRESS_SUFFIX) for each in recipients):
                alone.append(id_)
            else:
                shared.append(id_)
    return ScheduledEmails(alone, shared)
