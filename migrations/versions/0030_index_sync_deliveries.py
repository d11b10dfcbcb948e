"""Index the deliveries of syncs, so that a rejected row can find an earlier change that is unfinished

Revision: 0030, after 0029
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0030"
down_revision = "0029"
branch_labels = None
depends_on = None

INDEX = (
    "(type, COALESCE(account, ''::text), sent_at, created_at) WHERE status <> 'FAILED' AND starts_with(type, 'sync.')"
)


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    op.execute(add_index.format(table="outbox_event_deliveries", name="outbox_event_deliveries_sync", definition=INDEX))


def downgrade() -> None:
    """Revert the migration."""
    op.drop_index("outbox_event_deliveries_sync")
