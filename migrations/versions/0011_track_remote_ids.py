"""Record where and when remote ids were assigned, and store OAuth tokens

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
    op.create_table(
        "outbox_oauth_tokens",
        sa.Column("id", sa.Text, primary_key=True, comment="a hash of the encryption key"),
        sa.Column("ciphertext", sa.LargeBinary, comment="NULL: no token was issued yet"),
        sa.Column("claims", sa.BigInteger, nullable=False, comment="counts the leases"),
        sa.Column("saved_claim", sa.BigInteger, nullable=False, comment="the lease that wrote the ciphertext"),
        sa.Column("locked_until", sa.DateTime(timezone=True), comment="the end of the lease for requesting a token"),
        sa.Column("expires_at", sa.DateTime(timezone=True), comment="NULL: holds a rotated refresh token"),
    )


def downgrade() -> None:
    """Revert the migration."""
    op.drop_table("outbox_oauth_tokens")
    for column in _define_remote_id_columns():
        op.drop_column(_REMOTE_IDS, column.name)


def _define_remote_id_columns() -> list[sa.Column[Any]]:
    return [
        sa.Column("first_seq", sa.BigInteger, comment="of the first event that returned an id; NULL: unknown"),
        sa.Column("assigned_seq", sa.BigInteger, comment="of the event that assigned this value; 0: being renewed"),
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
