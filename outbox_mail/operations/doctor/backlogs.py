"""Say which accounts the waiting messages belong to."""

from typing import Any

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import CheckResult, report_ok
from outbox_mail.operations.status.queue_contents import count_pending_by_account
from outbox_mail.settings import Settings


def check_pending_by_account(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """List the accounts with the most PENDING messages. Other checks decide whether these messages are late."""
    results = []
    for outbox in (MAIL, EVENTS):
        if counts := count_pending_by_account(connection, outbox).format_counts():
            found = ", ".join(f"{account} ({count})" for account, count in counts)
            results.append(report_ok(f"pending {outbox.plural_noun} by account", found))
    return results
