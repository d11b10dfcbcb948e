"""Add accounts, let them and templates and destinations take turns, and record what a parked event waits for

Revision: 0021, after 0020
"""

from alembic import op

revision = "0021"
down_revision = "0020"
branch_labels = None
depends_on = None

# Any table may be missing, or already have its columns and indexes, for the reasons given in revision 0017.
# ADD COLUMN IF NOT EXISTS would lock the table even if the column exists.
ADD_COLUMNS = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('{table}') IS NULL
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = 'account') THEN
        RETURN;
    END IF;
    ALTER TABLE {table} ADD COLUMN account text;{changes}

    -- The roles cannot wait for the role script, because running processes read a column as soon as it exists.
    -- Each new column gets the privileges of an existing one. Only the relay and the console update is_replacing.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (' || added.attname || ') ON {table} TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute added JOIN pg_attribute existing USING (attrelid), aclexplode(existing.attacl)
        WHERE attrelid = to_regclass('{table}') AND (added.attname, existing.attname, privilege_type) IN (
            ('account', 'id', 'SELECT'), ('account', 'id', 'INSERT'),
            ('waits_for', 'claims', 'SELECT'), ('waits_for', 'is_replacing', 'UPDATE'))
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""
DESCRIBE_ACCOUNT = """
    COMMENT ON COLUMN {table}.account IS 'The tenant of the application that the row belongs to; NULL if none';"""
CHECK_ACCOUNT = """
    ALTER TABLE {table} ADD CONSTRAINT {table}_account_check
        CHECK (account ~ '^[A-Za-z0-9][A-Za-z0-9._-]{{0,99}}$') NOT VALID;
    -- Existing rows satisfy the check, and scanning them would block the application.
    IF pg_relation_size('{table}') = 0 THEN
        ALTER TABLE {table} VALIDATE CONSTRAINT {table}_account_check;
    END IF;"""
ADD_WAITS_FOR = """
    ALTER TABLE {table} ADD COLUMN IF NOT EXISTS waits_for bigint;"""
DESCRIBE_WAITS_FOR = """
    COMMENT ON COLUMN {table}.waits_for IS
        'A hash of the ordering key that a parked delivery waits for; NULL until the relay has checked it';"""
# A table comes before those from which rows are copied to it, so that an account can always be copied.
CHANGES = {
    "email_messages_archive": "",
    "outbox_event_deliveries_archive": ADD_WAITS_FOR,
    "outbox_event_deliveries": DESCRIBE_ACCOUNT + ADD_WAITS_FOR + DESCRIBE_WAITS_FOR,
    "outbox_events": DESCRIBE_ACCOUNT + CHECK_ACCOUNT,
    "email_messages": DESCRIBE_ACCOUNT + CHECK_ACCOUNT,
}

ALLOW_ACCOUNT_HOLDS = """\
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = to_regclass('{table}')
        AND conname = '{table}_scope_check' AND pg_get_constraintdef(oid) ~ 'account') THEN
        ALTER TABLE IF EXISTS {table} DROP CONSTRAINT IF EXISTS {table}_scope_check,
            ADD CONSTRAINT {table}_scope_check CHECK (scope IN ({scopes}, 'account'));
    END IF;
END $$"""
EARLIER_SCOPES = {
    "outbox_holds": "'all', 'template', 'provider', 'tag', 'ordering_key', 'recipient_domain'",
    "outbox_event_holds": "'all', 'type', 'provider', 'tag', 'ordering_key'",
}

# outbox-mail migrate also runs these beforehand, so that it can index the columns concurrently. Each locks one table.
ALTER_TABLES = {
    **{table: ALLOW_ACCOUNT_HOLDS.format(table=table, scopes=scopes) for table, scopes in EARLIER_SCOPES.items()},
    **{table: ADD_COLUMNS.format(table=table, changes=sql.format(table=table)) for table, sql in CHANGES.items()},
}

# Django and Alembic alter all the tables in one transaction, while applications and workers lock them in any order.
# Each attempt releases its locks before deadlock_timeout, which is a second by default. If none succeeds, each
# ALTER TABLE waits for its own lock.
LOCK_TABLES = """\
DO $$
DECLARE
    original_timeout text := current_setting('lock_timeout');
BEGIN
    IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('email_messages') AND attname = 'account') THEN
        RETURN;
    END IF;
    PERFORM set_config('lock_timeout', '100ms', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            LOCK TABLE {tables};
            EXIT;
        EXCEPTION
            WHEN lock_not_available THEN PERFORM pg_sleep(0.02);
            WHEN undefined_table THEN EXIT;
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', original_timeout, true);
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
    "(COALESCE(hold_id, 0::bigint), priority, COALESCE(account, ''::text), {}, due_at) "
    "WHERE status = 'PENDING' AND published_at IS NULL AND hold_id IS DISTINCT FROM 0"
)
INDEXES = (
    ("outbox_event_deliveries", "waits_for", "(waits_for, priority, due_at, id) WHERE hold_id = 0"),
    ("outbox_event_deliveries", "lane", LANE_INDEX.format("destination")),
    ("email_messages", "lane", LANE_INDEX.format("template")),
)


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    op.execute(LOCK_TABLES.format(tables=", ".join(reversed(ALTER_TABLES))))
    for statement in ALTER_TABLES.values():
        op.execute(statement)
    for table, suffix, definition in INDEXES:
        op.execute(ADD_INDEX.format(table=table, name=f"{table}_{suffix}", definition=definition))


def downgrade() -> None:
    """Revert the migration."""
    for table, suffix, _ in INDEXES:
        op.drop_index(f"{table}_{suffix}", table)
    op.drop_column("outbox_event_deliveries", "waits_for")
    op.drop_column("outbox_event_deliveries_archive", "waits_for")
    for table in CHANGES:
        op.drop_column(table, "account")
    for table, scopes in EARLIER_SCOPES.items():
        op.execute(f"DELETE FROM {table} WHERE scope = 'account'")  # noqa: S608
        op.drop_constraint(f"{table}_scope_check", table, type_="check")
        op.create_check_constraint(f"{table}_scope_check", table, f"scope IN ({scopes})")
