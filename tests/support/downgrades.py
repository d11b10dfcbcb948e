"""Takes a test database back to an earlier schema revision."""

from alembic import command

from outbox_mail.operations.migrate import _build_alembic_config
from outbox_mail.operations.schema.migration_connection import open_transaction
from outbox_mail.operations.schema.search_path import enter_outbox_schema
from outbox_mail.operations.schema.version import LATEST_VERSION


def downgrade(database_url: str, revision: str = f"{LATEST_VERSION}-1") -> None:
    """Revert to a revision. The default is the newest one that processes refuse to use."""
    with open_transaction(database_url) as connection:
        enter_outbox_schema(connection.exec_driver_sql, create=False)
        command.downgrade(_build_alembic_config(connection), revision)
