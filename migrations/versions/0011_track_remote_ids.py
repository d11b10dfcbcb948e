"""Record where and when remote ids were assigned

Revision: 0011, after 0010
"""

from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

_REMOTE_IDS = "outbox_event_remote_ids"


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0010 keep running."""
    for column in _define_remote_id_columns():
        op.add_column(_REMOTE_IDS, column)


def downgrade() -> None:
    """Revert the migration."""
    for column in _define_remote_id_columns():
        op.drop_column(_REMOTE_IDS, column.name)


def _define_remote_id_columns() -> list[sa.Column[Any]]:
    return [
        sa.Column("first_seq", sa.BigInteger, comment="of the first event that returned an id; NULL: unknown"),
        sa.Column(
            "assigned_at",
            sa.DateTime(timezone=True),
            nullable=False,
            server_default=sa.func.now(),
            comment="when this value was first stored; for older rows, the time of the migration",
        ),
        sa.Column("url_hash", sa.Text, comment="of the url that the id belongs to; NULL: unknown"),
        sa.Column("stale", sa.Boolean, nullable=False, server_default="false", comment="may have been reassigned"),
        sa.Column("revision", sa.Integer, nullable=False, server_default="0", comment="fences calls in progress"),
    ]
