"""Takes a test database back to an earlier schema revision."""

from __future__ import annotations

from alembic import command

from outbox_mail.operations.migrate import _build_alembic_config, _open_transaction


def downgrade(database_url: str, revision: str = "-1") -> None:
    with _open_transaction(database_url) as connection:
        command.downgrade(_build_alembic_config(connection), revision)
