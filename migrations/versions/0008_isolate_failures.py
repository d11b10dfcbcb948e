"""Isolate failures and store event routes

Revision: 0008, after 0007
"""

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0007 keep running."""
    _create_event_routes()


def downgrade() -> None:
    """Revert the migration."""
    op.drop_table("outbox_event_routes")


def _create_event_routes() -> None:
    op.create_table(
        "outbox_event_routes",
        sa.Column("destination", sa.Text, primary_key=True),
    )
