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

REMOTE_ID_INDEXES = {
    "outbox_event_remote_ids_owned": "(split_part(entity_id, chr(31), 2)) WHERE strpos(entity_id, chr(31)) > 0",
    "outbox_event_remote_ids_deleted": "((sync_state ->> 'deleted_id')) WHERE sync_state -> 'deleted_id' IS NOT NULL",
}

# outbox_mail/events/capture_function.py explains these two statements.
FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_sync_capture() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $capture$
DECLARE
    key_column text := pg_catalog.quote_ident(TG_ARGV[4]);
    account_source text := TG_ARGV[5];
    change_account text := CASE WHEN account_source IN ('', '*') THEN account_source
        WHEN account_source = 'schema' THEN CAST(TG_TABLE_SCHEMA AS text)
        WHEN pg_catalog.strpos(account_source, '.') > 0 THEN coalesce(
            nullif(pg_catalog.current_setting(account_source, true), ''), CASE WHEN TG_ARGV[2] <> '' THEN '*' END) END;
    change_due_at timestamptz := CASE WHEN change_account IS NULL THEN 'infinity' ELSE pg_catalog.now() END;
    select_keys text := 'SELECT CASE WHEN ' || key_column || ' IS NOT NULL THEN pg_catalog.concat(' || key_column
        || ') END FROM ';
    row_count bigint := 1001;
    total_count bigint := coalesce(nullif(pg_catalog.current_setting('outbox_sync.change_count', true), ''), '0');
    old_key text;
    new_key text;
    key text;
BEGIN
    IF TG_OP <> 'TRUNCATE' THEN
        IF pg_catalog.to_regclass('outbox_old') IS NOT NULL OR pg_catalog.to_regclass('outbox_new') IS NOT NULL THEN
            RAISE 'A Sync reserves the relation names outbox_old and outbox_new';
        ELSIF TG_OP = 'DELETE' THEN
            SELECT pg_catalog.count(*) INTO row_count FROM outbox_old;
        ELSE
            SELECT pg_catalog.count(*) INTO row_count FROM outbox_new;
        END IF;
        BEGIN
            IF row_count = 0 OR pg_catalog.has_column_privilege(TG_RELID, TG_ARGV[4], 'SELECT') IS NULL THEN
                RETURN NULL;
            END IF;
        EXCEPTION WHEN undefined_column THEN
            RETURN NULL;
        END;
    END IF;
    total_count := pg_catalog.set_config('outbox_sync.change_count', CAST(total_count + row_count AS text), true);

    IF row_count > 1 THEN
        EXECUTE 'INSERT INTO outbox_sync_changes (value, destination, kind, path, type, account, is_bulk, due_at)
            SELECT value, $1, $2, $3, $4, $5, $6, $7 FROM (SELECT DISTINCT pg_catalog.left(key, 500) COLLATE "C" FROM ('
            || CASE TG_OP WHEN 'INSERT' THEN select_keys || 'outbox_new' WHEN 'DELETE' THEN select_keys || 'outbox_old'
                WHEN 'UPDATE' THEN select_keys || 'outbox_new UNION ALL ' || select_keys || 'outbox_old'
                ELSE $$SELECT ''$$ END
            || ') keys (key) WHERE key IS NOT NULL) changed (value)'
        USING TG_ARGV[0], TG_ARGV[1], TG_ARGV[2], TG_ARGV[3], change_account, total_count > 1000, change_due_at;
    ELSE
        IF TG_OP <> 'INSERT' AND key_column = 'id' THEN
            SELECT pg_catalog.concat(id) INTO old_key FROM outbox_old WHERE id IS NOT NULL;
        ELSIF TG_OP <> 'INSERT' THEN
            EXECUTE select_keys || 'outbox_old' INTO old_key;
        END IF;
        IF TG_OP <> 'DELETE' AND key_column = 'id' THEN
            SELECT pg_catalog.concat(id) INTO new_key FROM outbox_new WHERE id IS NOT NULL;
        ELSIF TG_OP <> 'DELETE' THEN
            EXECUTE select_keys || 'outbox_new' INTO new_key;
        END IF;
        FOREACH key IN ARRAY ARRAY[old_key, nullif(new_key, old_key)] LOOP
            CONTINUE WHEN key IS NULL;
            INSERT INTO outbox_sync_changes (value, destination, kind, path, type, account, is_bulk, due_at)
            VALUES (pg_catalog.left(key, 500), TG_ARGV[0], TG_ARGV[1], TG_ARGV[2], TG_ARGV[3], change_account,
                total_count > 1000, change_due_at);
        END LOOP;
    END IF;
    PERFORM pg_catalog.pg_notify('outbox_mail_doorbell', 'outbox_sync_changes') FROM outbox_relay_state WHERE asleep;
    RETURN NULL;
END $capture$"""

SECURE_FUNCTION = """\
DO $$
DECLARE
    target regproc := 'outbox_sync_capture';
    holder regrole;
BEGIN
    EXECUTE concat('ALTER FUNCTION ', target, ' SET search_path = pg_catalog, ',
        (SELECT CAST(pronamespace AS regnamespace) FROM pg_proc WHERE oid = target), ', pg_temp');
    EXECUTE concat('REVOKE ALL ON FUNCTION ', target, ' FROM PUBLIC');
    FOR holder IN SELECT grantee FROM pg_proc p, pg_default_acl, aclexplode(defaclacl)
        WHERE p.oid = target AND defaclrole = proowner AND defaclobjtype = 'f' AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE concat('REVOKE ALL ON FUNCTION ', target, ' FROM ', holder, ' CASCADE');
    END LOOP;
END $$"""

# The roles cannot wait for the role script, because erasure and retention read the table as soon as it exists. Each
# role is recognised by a privilege that it already has: the application's, the relay's, and those that delete events.
EXTEND_PRIVILEGES = """\
DO $$
DECLARE
    command text;
BEGIN
    FOR command IN
        SELECT 'GRANT ' || wanted.privileges || ' TO ' || grantee::regrole::text
        FROM (VALUES
            ('outbox_event_remote_ids', 'sync_state', 'SELECT, INSERT, UPDATE, DELETE ON outbox_sync_changes'),
            ('outbox_event_remote_ids', 'sync_state', 'EXECUTE ON FUNCTION outbox_sync_capture()'),
            ('outbox_events', 'routed_at',
                'SELECT (created_at, due_at, is_bulk, destination, kind, account, path, type) ON outbox_sync_changes'),
            ('outbox_event_deliveries', 'destination', 'UPDATE (destination) ON outbox_sync_changes')
        ) AS wanted (table_name, column_name, privileges)
        JOIN pg_attribute ON attrelid = to_regclass(table_name) AND attname = column_name, aclexplode(attacl)
        WHERE privilege_type = 'UPDATE' AND grantee <> 0
        UNION ALL SELECT 'GRANT SELECT, DELETE ON outbox_sync_changes TO ' || grantee::regrole::text
        FROM pg_class, aclexplode(relacl)
        WHERE oid = to_regclass('outbox_events') AND privilege_type = 'DELETE' AND grantee NOT IN (0, relowner)
    LOOP
        EXECUTE command;
    END LOOP;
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
    op.execute(EXTEND_PRIVILEGES)
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    for name, definition in REMOTE_ID_INDEXES.items():
        op.execute(add_index.format(table="outbox_event_remote_ids", name=name, definition=definition))


def downgrade() -> None:
    """Revert the migration. This drops the triggers of every Sync, and the changes that no worker has handled."""
    for name in REMOTE_ID_INDEXES:
        op.drop_index(name)
    op.execute("DROP FUNCTION outbox_sync_capture() CASCADE")
    op.drop_table("outbox_sync_changes")
