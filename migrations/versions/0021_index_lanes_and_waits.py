"""Let templates and destinations take turns, and record what a parked event waits for

Revision: 0021, after 0020
"""

from alembic import op

revision = "0021"
down_revision = "0020"
branch_labels = None
depends_on = None

# Any table may be missing, or already have the column and the indexes, for the reasons given in revision 0017.
# outbox-mail migrate also runs this statement beforehand, so that it can index the column concurrently.
ADD_COLUMN = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('outbox_event_deliveries') IS NOT NULL THEN
        ALTER TABLE outbox_event_deliveries ADD COLUMN IF NOT EXISTS waits_for bigint;
        COMMENT ON COLUMN outbox_event_deliveries.waits_for IS
            'A hash of the ordering key that a parked delivery waits for; NULL until the relay has checked it';
    END IF;
    ALTER TABLE IF EXISTS outbox_event_deliveries_archive ADD COLUMN IF NOT EXISTS waits_for bigint;

    -- The roles cannot wait for the role script: those that show a delivery select all its columns, in any release.
    -- Only the relay and the console update is_replacing.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (waits_for) ON ' || attrelid::regclass || ' TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid IN (to_regclass('outbox_event_deliveries'), to_regclass('outbox_event_deliveries_archive'))
            AND (attname, privilege_type) IN (('claims', 'SELECT'), ('is_replacing', 'UPDATE'))
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""

# outbox-mail migrate builds each index concurrently beforehand, and an interrupted build leaves an invalid one.
# CREATE INDEX IF NOT EXISTS would lock the table against writes even if the index exists.
ADD_INDEX = """\
DO $$
BEGIN
    IF to_regclass('{table}') IS NOT NULL AND to_regclass('{name}') IS NULL THEN
        IF (SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('{name}_ahead')) THEN
            ALTER INDEX {name}_ahead RENAME TO {name};
        ELSE
            CREATE INDEX {name} ON {table} {definition};
        END IF;
    END IF;
    DROP INDEX IF EXISTS {name}_ahead;
END $$"""

LANE_INDEX = (
    "(COALESCE(hold_id, 0::bigint), priority, {}, due_at) "
    "WHERE status = 'PENDING' AND published_at IS NULL AND hold_id IS DISTINCT FROM 0"
)
# The email table comes last, so that applications can enqueue while the other table is scanned.
INDEXES = (
    ("outbox_event_deliveries", "waits_for", "(waits_for, priority, due_at, id) WHERE hold_id = 0"),
    ("outbox_event_deliveries", "lane", LANE_INDEX.format("destination")),
    ("email_messages", "lane", LANE_INDEX.format("template")),
)


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    op.execute(ADD_COLUMN)
    for table, suffix, definition in INDEXES:
        op.execute(ADD_INDEX.format(table=table, name=f"{table}_{suffix}", definition=definition))


def downgrade() -> None:
    """Revert the migration."""
    for table, suffix, _ in INDEXES:
        op.drop_index(f"{table}_{suffix}", table)
    op.drop_column("outbox_event_deliveries", "waits_for")
    op.drop_column("outbox_event_deliveries_archive", "waits_for")
