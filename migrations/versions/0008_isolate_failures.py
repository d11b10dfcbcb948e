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

_CHANNELS = (("email_messages", "outbox_holds"), ("outbox_event_deliveries", "outbox_event_holds"))


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0007 keep running."""
    _create_event_routes()
    _add_failure_policy_state()


def downgrade() -> None:
    """Revert the migration."""
    op.drop_table("outbox_provider_records")
    for messages, holds in _CHANNELS:
        op.drop_column(holds, "early_probe_at")
        for table in (messages, f"{messages}_archive"):
            op.drop_column(table, "refund_claim")
            op.drop_column(table, "failure_history")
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


def _add_failure_policy_state() -> None:
    timestamp = sa.DateTime(timezone=True)
    op.create_table(
        "outbox_provider_records",
        sa.Column("channel", sa.Text, primary_key=True),
        sa.Column("provider", sa.Text, primary_key=True),
        sa.Column("failed_at", timestamp, comment="the latest failure, until a success follows"),
        sa.Column("state", postgresql.JSONB, nullable=False, server_default=sa.text("'{}'::jsonb")),
    )
    for messages, holds in _CHANNELS:
        for name, type_, comment in (
            ("failure_history", postgresql.JSONB, "per provider, for the failure policy"),
            ("refund_claim", sa.Integer, "the claim whose failed attempt is to be refunded"),
        ):
            op.add_column(messages, sa.Column(name, type_, comment=comment))
            op.add_column(f"{messages}_archive", sa.Column(name, type_))
        comment = "when the next untried message may test an inferred circuit"
        op.add_column(holds, sa.Column("early_probe_at", timestamp, comment=comment))
