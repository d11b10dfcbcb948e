"""Let an event wait for the events of related entities

Revision: 0014, after 0013
"""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import postgresql

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0012 keep running."""
    op.add_column(
        "outbox_events",
        sa.Column(
            "related_entities",
            postgresql.ARRAY(sa.Text),
            comment="The entities whose earlier events must be delivered first, each as type:id; NULL if none",
        ),
    )
    op.add_column(
        "outbox_event_deliveries",
        sa.Column("has_related_entities", sa.Boolean, comment="True if the event has related entities"),
    )
    op.add_column("outbox_event_deliveries_archive", sa.Column("has_related_entities", sa.Boolean))


def downgrade() -> None:
    """Revert the migration."""
    op.drop_column("outbox_events", "related_entities")
    op.drop_column("outbox_event_deliveries", "has_related_entities")
    op.drop_column("outbox_event_deliveries_archive", "has_related_entities")
