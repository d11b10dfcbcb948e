"""Find the emails that had no secrets, so that feedback about them can be stored unmasked."""

from collections.abc import Collection
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import tuple_row

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.secrets.stored_parameters import SECRETS
from outbox_mail.outbox.status import Status

FUNCTION_NAME: Final = "outbox_emails_without_secrets"
"""The function that answers for a role that may not read parameters. It is installed with the roles."""

_CAN_READ_PARAMETERS_SQL: Final = f"""
    SELECT WHERE has_column_privilege('{MAIL.table}', 'parameters', 'SELECT')
        AND has_column_privilege('{MAIL.archive}', 'parameters', 'SELECT')"""


def build_without_secrets_sql(ids: str, table_prefix: str = "") -> str:
    """Return a query for those of the emails in the SQL array ``ids`` that are known to have had no secrets.

    Only a SENT row proves this. Until then, a secret that is not encrypted looks like any other parameter.
    """
    return "\nUNION ALL\n".join(
        f"SELECT id FROM {table_prefix}{table}\n"
        f"    WHERE id = ANY ({ids}) AND status = '{Status.SENT}' AND NOT parameters ? '{SECRETS}'"
        for table in (MAIL.table, MAIL.archive)
    )


def find_emails_without_secrets(connection: Connection[Any], ids: Collection[UUID]) -> set[UUID]:
    """Return those of the given emails that are known to have had no secrets."""
    if not ids:
        return set()
    with connection.cursor(row_factory=tuple_row) as cursor:
        if cursor.execute(_CAN_READ_PARAMETERS_SQL).rowcount:
            query = build_without_secrets_sql("%(ids)s")
        else:
            query = f"SELECT {FUNCTION_NAME}(%(ids)s)"
        return {id_ for (id_,) in cursor.execute(query, {"ids": list(ids)})}
