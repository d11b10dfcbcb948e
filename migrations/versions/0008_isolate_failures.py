"""Isolate failures and store event routes

Revision: 0008, after 0007
"""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import postgresql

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
        sa.Column("fingerprint", sa.Text, primary_key=True, comment="hash of events, after_failure and maintenance"),
        sa.Column("id", sa.BigInteger, sa.Identity(always=True), nullable=False, comment="order of first registration"),
        sa.Column("events", postgresql.ARRAY(sa.Text), nullable=False, comment="type patterns"),
        sa.Column("after_failure", sa.Text, nullable=False),
        sa.Column("maintenance", postgresql.ARRAY(sa.Text), nullable=False),
        sa.Column(
            "backfill_cursor",
            postgresql.JSONB,
            comment="last scanned [entity_type, entity_id, seq]; NULL: not backfilling",
        ),
        sa.Column("registered_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
        sa.Column("retired_at", sa.DateTime(timezone=True), comment="NULL: active"),
    )
