"""Remember the fields that a Sync has written

Revision: 0023, after 0022
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0023"
down_revision = "0022"
branch_labels = None
depends_on = None

TABLE = "outbox_event_remote_ids"

# The table may be missing, or already have its column and indexes, for the reasons given in revision 0017.
# ADD COLUMN IF NOT EXISTS would lock the table even if the column exists.
ADD_COLUMN = """\
DO $$
BEGIN
    IF to_regclass('outbox_event_remote_ids') IS NULL OR EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = to_regclass('outbox_event_remote_ids') AND attname = 'sync_state'
    ) THEN
        RETURN;
    END IF;
    ALTER TABLE outbox_event_remote_ids ADD COLUMN sync_state jsonb;
    COMMENT ON COLUMN outbox_event_remote_ids.sync_state IS
        'Digests of the fields that a Sync has written, and its last attempt; NULL without a Sync';
END $$"""

# outbox-mail migrate also runs this beforehand, so that it can index the column concurrently.
ALTER_TABLES = {TABLE: ADD_COLUMN}

INDEXES = {
    "links": "USING gin ((sync_state -> 'links')) WHERE sync_state -> 'links' IS NOT NULL",
    "synced": '(destination, entity_type, entity_id COLLATE "C") WHERE sync_state IS NOT NULL',
    # With a list of pending entries, the planner would prefer to scan the table during an initial load.
    "records": "USING gin ((ARRAY[remote_id, sync_state ->> 'record_id'])) WITH (fastupdate = off) "
    "WHERE sync_state IS NOT NULL",
}


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    op.execute(ADD_COLUMN)
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    for suffix, definition in INDEXES.items():
        op.execute(add_index.format(table=TABLE, name=f"{TABLE}_{suffix}", definition=definition))


def downgrade() -> None:
    """Revert the migration. Dropping the column also drops its indexes."""
    op.drop_column(TABLE, "sync_state")
