"""Let an event require entities and replace earlier events

Revision: 0017, after 0016
"""

from alembic import op

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None

# Any table may be missing, or already have these columns: from revision 0015 on, a dropped table is recreated from the
# latest metadata, and this revision runs again after the function of revision 0016 was lost.
UPGRADE = """\
DO $$
BEGIN
    -- This table comes first, so that applications can emit events while it is scanned for its indexes.
    IF to_regclass('outbox_event_deliveries') IS NOT NULL THEN
        ALTER TABLE outbox_event_deliveries ADD COLUMN IF NOT EXISTS is_replacing boolean;
        COMMENT ON COLUMN outbox_event_deliveries.is_replacing IS
            'True until the delivery has replaced all the earlier deliveries that it can';
        CREATE INDEX IF NOT EXISTS outbox_event_deliveries_replacing ON outbox_event_deliveries (id) WHERE is_replacing;

        -- outbox-mail migrate builds these indexes concurrently beforehand.
        IF to_regclass('outbox_event_deliveries_unsent') IS NULL THEN
            ALTER INDEX IF EXISTS outbox_event_deliveries_unsent_ahead RENAME TO outbox_event_deliveries_unsent;
        END IF;
        IF to_regclass('outbox_event_deliveries_unreplaced') IS NULL THEN
            ALTER INDEX IF EXISTS outbox_event_deliveries_unreplaced_ahead RENAME TO outbox_event_deliveries_unreplaced;
        END IF;
        DROP INDEX IF EXISTS outbox_event_deliveries_unsent_ahead, outbox_event_deliveries_unreplaced_ahead;
        CREATE INDEX IF NOT EXISTS outbox_event_deliveries_unsent
            ON outbox_event_deliveries (ordering_key, ordering_seq) WHERE status = 'FAILED';
        CREATE INDEX IF NOT EXISTS outbox_event_deliveries_unreplaced
            ON outbox_event_deliveries (ordering_key) WHERE status = 'FAILED' AND error_code <> 'replaced';
    END IF;

    ALTER TABLE IF EXISTS outbox_event_deliveries_archive ADD COLUMN IF NOT EXISTS is_replacing boolean;

    IF to_regclass('outbox_events') IS NOT NULL THEN
        ALTER TABLE outbox_events
            ADD COLUMN IF NOT EXISTS required_entities text[],
            ADD COLUMN IF NOT EXISTS replaced_types text[],
            DROP CONSTRAINT IF EXISTS outbox_events_required_entities_check,
            ADD CONSTRAINT outbox_events_required_entities_check
                CHECK (routed_at IS NOT NULL OR required_entities <@ coalesce(related_entities, '{}')) NOT VALID;
        -- Existing rows satisfy the check, and scanning them would block the application.
        IF NOT EXISTS (SELECT FROM outbox_events) THEN
            ALTER TABLE outbox_events VALIDATE CONSTRAINT outbox_events_required_entities_check;
        END IF;
        COMMENT ON COLUMN outbox_events.required_entities IS
            'Those of related_entities that the destination only needs to have; NULL if none';
        COMMENT ON COLUMN outbox_events.replaced_types IS
            'The types of the undelivered events of the entity that this event replaces; NULL if none';
    END IF;
END $$"""


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    op.execute(UPGRADE)


def downgrade() -> None:
    """Revert the migration."""
    op.drop_index("outbox_event_deliveries_unsent", "outbox_event_deliveries")
    op.drop_index("outbox_event_deliveries_unreplaced", "outbox_event_deliveries")
    op.drop_column("outbox_event_deliveries", "is_replacing")
    op.drop_column("outbox_event_deliveries_archive", "is_replacing")
    op.drop_column("outbox_events", "required_entities")
    op.drop_column("outbox_events", "replaced_types")
