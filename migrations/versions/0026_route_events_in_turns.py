"""Let accounts and priorities take turns when events are routed

Revision: 0026, after 0025
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0026"
down_revision = "0025"
branch_labels = None
depends_on = None

INDEX = "(priority, COALESCE(account, ''::text), position) WHERE routed_at IS NULL"


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    op.execute(add_index.format(table="outbox_events", name="outbox_events_turns", definition=INDEX))


def downgrade() -> None:
    """Revert the migration."""
    op.drop_index("outbox_events_turns", if_exists=True)
