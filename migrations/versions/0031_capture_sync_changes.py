"""Add the table and the trigger function through which PostgreSQL reports changes to a Sync

Revision: 0031, after 0030
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0031"
down_revision = "0030"
branch_labels = None
depends_on = None

TABLE = """\
CREATE TABLE IF NOT EXISTS outbox_sync_changes (
    value text COLLATE "C" NOT NULL,
    id bigint GENERATED ALWAYS AS IDENTITY,
    created_at timestamptz NOT NULL DEFAULT now(),
    due_at timestamptz NOT NULL DEFAULT now(),
    is_bulk boolean NOT NULL,
    destination text COLLATE "C" NOT NULL,
    kind text NOT NULL,
    account text,
    path text NOT NULL,
    type text NOT NULL,
    PRIMARY KEY (value, id)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_cost_delay = 0,
    vacuum_truncate = false)"""

COMMENT = "The rows that triggers have reported to a Sync, until a worker has compared them"

OWNED_INDEX = "(split_part(entity_id, chr(31), 2)) WHERE strpos(entity_id, chr(31)) > 0"

# The function runs as its owner, so it must not run its caller's code. It converts a key with concat(), because a cast
# may be user-defined, and it reads no relation that could stand in for a transition table.
# The column is looked up by name, so that it obstructs no migration. If it is gone, the write must still succeed.
FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_sync_capture() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path FROM CURRENT AS $capture$
DECLARE
    change_path text := TG_ARGV[2];
    key_column name := TG_ARGV[4];
    account_source text := TG_ARGV[5];
    change_account text;
    change_count bigint := 1001;
    keys text := $$SELECT '' AS value$$;
BEGIN
    IF TG_OP <> 'TRUNCATE' THEN
        IF pg_catalog.to_regclass('outbox_old') IS NOT NULL OR pg_catalog.to_regclass('outbox_new') IS NOT NULL THEN
            RAISE 'A Sync reserves the relation names outbox_old and outbox_new';
        ELSIF TG_OP = 'DELETE' THEN
            SELECT pg_catalog.count(*) INTO change_count FROM outbox_old;
        ELSE
            SELECT pg_catalog.count(*) INTO change_count FROM outbox_new;
        END IF;
        IF change_count = 0 OR NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = TG_RELID AND attname = key_column)
        THEN
            RETURN NULL;
        END IF;
        keys := $$SELECT pg_catalog.left(pg_catalog.concat(k), 500) COLLATE "C" AS value FROM (SELECT t.$$
            || pg_catalog.quote_ident(key_column) || ' AS k FROM ' || CASE TG_OP
                WHEN 'INSERT' THEN 'outbox_new t' WHEN 'DELETE' THEN 'outbox_old t'
                ELSE 'outbox_new t UNION ALL SELECT t.' || pg_catalog.quote_ident(key_column) || ' FROM outbox_old t'
            END || ') changed WHERE k IS NOT NULL GROUP BY 1';
    END IF;
    change_account := CASE WHEN account_source IN ('', '*') THEN account_source
        WHEN account_source = 'schema' THEN CAST(TG_TABLE_SCHEMA AS text)
        ELSE coalesce(nullif(pg_catalog.current_setting(account_source, true), ''),
            CASE WHEN change_path <> '' THEN '*' END) END;
    change_count := change_count
        + CAST(coalesce(nullif(pg_catalog.current_setting('outbox_sync.change_count', true), ''), '0') AS bigint);
    keys := 'INSERT INTO outbox_sync_changes (value, destination, kind, path, type, account, is_bulk, due_at) '
        || 'SELECT value, $1, $2, $3, $4, $5, $6, $7 FROM (' || keys || ') keys';
    EXECUTE keys USING TG_ARGV[0], TG_ARGV[1], change_path, TG_ARGV[3], change_account, change_count > 1000,
        CASE WHEN change_account IS NULL THEN 'infinity' ELSE pg_catalog.now() END;
    PERFORM pg_catalog.set_config('outbox_sync.change_count', CAST(change_count AS text), true),
        (SELECT pg_catalog.count(pg_catalog.pg_notify('outbox_mail_doorbell', 'outbox_sync_changes'))
            FROM outbox_relay_state WHERE asleep);
    RETURN NULL;
END $capture$"""

# The outbox's schema is the migration's whole search path. A temporary table must not come before it.
SECURE_FUNCTION = """\
DO $$ BEGIN
    EXECUTE 'ALTER FUNCTION outbox_sync_capture() SET search_path = pg_catalog, ' || quote_ident(current_schema())
        || ', pg_temp';
    REVOKE ALL ON FUNCTION outbox_sync_capture() FROM PUBLIC;
END $$"""


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    op.execute(TABLE)
    op.execute(
        "CREATE INDEX IF NOT EXISTS outbox_sync_changes_due ON outbox_sync_changes (destination, is_bulk, due_at)"
    )
    op.execute(f"COMMENT ON TABLE outbox_sync_changes IS '{COMMENT}'")
    op.execute(FUNCTION)
    op.execute(SECURE_FUNCTION)
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    table = "outbox_event_remote_ids"
    op.execute(add_index.format(table=table, name=f"{table}_owned", definition=OWNED_INDEX))


def downgrade() -> None:
    """Revert the migration. This drops the triggers of every Sync, and the changes that no worker has handled."""
    op.drop_index("outbox_event_remote_ids_owned")
    op.execute("DROP FUNCTION outbox_sync_capture() CASCADE")
    op.drop_table("outbox_sync_changes")
