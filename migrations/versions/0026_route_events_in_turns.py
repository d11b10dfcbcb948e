"""Let accounts and priorities take turns in routing, and let new subscriptions catch up

Revision: 0026, after 0025
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0026"
down_revision = "0025"
branch_labels = None
depends_on = None

INDEXES = {
    "outbox_events_type": "(type, position) WHERE (routed_at IS NULL) IS FALSE",
    "outbox_events_turns": "(priority, COALESCE(account, ''::text), position) WHERE (routed_at IS NULL) IS TRUE",
}

# Each column is granted to the roles that have a privilege on another column of its table, as in revision 0025.
ADD_COLUMN = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('{table}') IS NULL
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = '{column}') THEN
        RETURN;
    END IF;
    ALTER TABLE {table} ADD COLUMN {column} {definition};
    COMMENT ON COLUMN {table}.{column} IS '{comment}';

    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' ({column}) ON {table} TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('{table}') AND (attname, privilege_type) IN ({like})
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""
COLUMNS = [
    *(
        {
            "table": table,
            "column": "allow_high_priority",
            "definition": "boolean NOT NULL DEFAULT false",
            "comment": "True if a pause lets high-priority messages through",
            "like": "('until', 'SELECT')",
        }
        for table in ("outbox_holds", "outbox_event_holds")
    ),
    *(
        {
            "table": table,
            "column": "covers_both_channels",
            "definition": "boolean",
            "comment": "True if a pause was made for email and events together",
            "like": "('reason', 'SELECT')",
        }
        for table in ("outbox_holds", "outbox_event_holds")
    ),
    {
        "table": "outbox_events",
        "column": "may_be_duplicate",
        "definition": "boolean",
        "comment": "True if the event was not yet routed in a restored backup, and so may have been sent",
        "like": "('occurred_at', 'SELECT'), ('data', 'UPDATE')",
    },
    {
        "table": "outbox_provider_records",
        "column": "has_own_url",
        "definition": "boolean",
        "comment": "Whether the latest failure was at a URL from the settings of an account; NULL if unknown",
        "like": "('state', 'SELECT')",
    },
    {
        "table": "outbox_event_routes",
        "column": "catch_up_position",
        "definition": "bigint",
        "comment": "The last event that a new route has caught up on; NULL once it has finished",
        "like": "('backfill_cursor', 'UPDATE')",
    },
]

# pause_account() pauses both channels in one transaction, so its two rows have the same time.
MARK_ACCOUNT_PAUSES = """\
DO $$
BEGIN
    IF to_regclass('outbox_holds') IS NOT NULL AND to_regclass('outbox_event_holds') IS NOT NULL THEN
        WITH marked AS (
            UPDATE outbox_holds h SET covers_both_channels = true FROM outbox_event_holds e
            WHERE (h.scope, h.kind) = ('account', 'pause')
                AND (e.scope, e.kind, e.value, e.created_at) = (h.scope, h.kind, h.value, h.created_at)
            RETURNING e.id)
        UPDATE outbox_event_holds SET covers_both_channels = true WHERE id IN (SELECT id FROM marked);
    END IF;
END $$"""

# Outage reports read has_own_url, outbox-mail restored raises last_seq, and the status calls read the priority.
GRANT_COLUMNS = """\
DO $$
DECLARE
    command text;
BEGIN
    FOR command IN
        SELECT 'GRANT SELECT (channel, provider, has_own_url) ON outbox_provider_records TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_class, aclexplode(relacl)
        WHERE oid = to_regclass('outbox_holds') AND privilege_type = 'SELECT' AND grantee <> relowner
            AND to_regclass('outbox_provider_records') IS NOT NULL
        UNION ALL
        SELECT 'GRANT ' || needed.privilege || ' ON ' || needed.relation || ' TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM (VALUES
            ('UPDATE (last_seq)', 'outbox_event_entities', 'entity_id', 'UPDATE'),
            ('SELECT (priority)', 'email_messages', 'hold_id', 'SELECT'),
            ('SELECT (priority)', 'outbox_event_deliveries', 'hold_id', 'SELECT')
        ) needed (privilege, relation, known_column, known_privilege), pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass(relation) AND (attname, privilege_type) = (known_column, known_privilege)
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""

# Running processes use these tables in any order, so locking them one by one would deadlock. Each brief attempt gets
# all the locks or none. As in revision 0022, the first lock makes autovacuum yield, and the last one waits as usual.
LOCK_TABLES = """\
DO $$
DECLARE
    original_timeout text := current_setting('lock_timeout');
    command text := 'LOCK TABLE ' || (
        SELECT string_agg(to_regclass(name)::text, ', ') FROM unnest(ARRAY{tables}) name);
BEGIN
    IF command IS NULL THEN
        RETURN;
    END IF;
    EXECUTE command || ' IN SHARE UPDATE EXCLUSIVE MODE';
    PERFORM set_config('lock_timeout', '50ms', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            EXECUTE command;
            EXIT;
        EXCEPTION
            WHEN lock_not_available THEN PERFORM pg_sleep(0.1);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', original_timeout, true);
    EXECUTE command;
END $$"""


def lock_tables(*tables: str) -> None:
    """Lock those of the tables that exist, until the transaction ends."""
    op.execute(LOCK_TABLES.format(tables=list(tables)))


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    # Revision 0027 locks email_messages, usually in the same transaction.
    lock_tables("email_messages", *(each["table"] for each in COLUMNS))
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    for name, definition in INDEXES.items():
        op.execute(add_index.format(table="outbox_events", name=name, definition=definition))
    for each in COLUMNS:
        op.execute(ADD_COLUMN.format(**each))
    op.execute(MARK_ACCOUNT_PAUSES)
    op.execute(GRANT_COLUMNS)


def downgrade() -> None:
    """Revert the migration."""
    for each in COLUMNS:
        op.drop_column(each["table"], each["column"])
    for name in INDEXES:
        op.drop_index(name, if_exists=True)
