"""Let an event retry rejected events

Revision: 0019, after 0018
"""

from alembic import op

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None

# The table may be missing, or already have the column: a dropped table is recreated from the latest metadata, and this
# revision runs again after the cancel function was lost.
UPGRADE = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('outbox_events') IS NULL THEN
        RETURN;
    END IF;
    ALTER TABLE outbox_events ADD COLUMN IF NOT EXISTS retried_types text[];
    COMMENT ON COLUMN outbox_events.retried_types IS
        'The types of the rejected events of the entity that are tried again after this event; NULL if none';

    -- Running processes read the column as soon as it exists, so it starts with the privileges of replaced_types.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (retried_types) ON outbox_events TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
            || CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('outbox_events') AND attname = 'replaced_types'
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""


def upgrade() -> None:
    """Apply the migration. No table is rewritten or scanned, and workers written for revision 0014 keep running."""
    op.execute(UPGRADE)


def downgrade() -> None:
    """Revert the migration."""
    op.drop_column("outbox_events", "retried_types")
