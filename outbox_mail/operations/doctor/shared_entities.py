"""Check whether accounts that are passed as plain ids use the same entity, and so affect each other."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import CheckResult, report_warning
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS, set_transaction_parameters
from outbox_mail.settings import Settings

_RECENT_MESSAGES: Final = 10_000
# An own entity has one account, so only shared ones can match. Ids are time-ordered.
_SHARED_SQL: Final = f"""
    SELECT entity_type, min(account), max(account) FROM (
        SELECT entity_type, entity_id, account FROM {{table}} ORDER BY id DESC LIMIT {_RECENT_MESSAGES}) recent
    WHERE entity_type IS NOT NULL GROUP BY entity_type, entity_id HAVING min(account) <> max(account) LIMIT 1"""


def check_shared_entities(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Warn if two accounts have recent emails, or recent events, for the same entity."""
    for table, noun in (("outbox_events", "events"), (MAIL.table, "emails")):
        with connection.transaction():
            # With outdated statistics, the planner would read the whole table.
            set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
            rows = connection.execute(_SHARED_SQL.format(table=table)).fetchall()
        for entity_type, first, second in rows:
            return [
                report_warning(
                    "shared entities",
                    f"the accounts {first} and {second} have {noun} for the same {entity_type}, so they share its "
                    "order of events, its remote ids and its cancellations",
                    'If these are different records, pass account=Account("…") instead of a plain id. The upgrade '
                    "guide explains how to move",
                    "two accounts use the same entity",
                )
            ]
    return []
