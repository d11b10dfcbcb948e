"""Give emails a category, and record who has unsubscribed from it

Revision: 0028, after 0027
"""

from alembic import op

revision = "0028"
down_revision = "0027"
branch_labels = None
depends_on = None

# The table exists if it was created from the metadata, or if this revision runs again after a function was lost.
CREATE_TABLE = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('email_subscriptions') IS NOT NULL THEN
        RETURN;
    END IF;
    CREATE TABLE email_subscriptions (
        address text NOT NULL,
        account text NOT NULL DEFAULT '',
        category text NOT NULL,
        token uuid NOT NULL DEFAULT gen_random_uuid(),
        unsubscribed_at timestamptz,
        created_at timestamptz NOT NULL DEFAULT now(),
        PRIMARY KEY (address, account, category)
    );
    CREATE UNIQUE INDEX email_subscriptions_token ON email_subscriptions (token);
    COMMENT ON TABLE email_subscriptions IS 'The unsubscribe link and the choice of each address, account and category';
    COMMENT ON COLUMN email_subscriptions.address IS 'The address in lowercase, with an ASCII domain';
    COMMENT ON COLUMN email_subscriptions.account IS 'The account that sends the category; empty if there is none';
    COMMENT ON COLUMN email_subscriptions.token IS 'The secret at the end of the link';
    COMMENT ON COLUMN email_subscriptions.unsubscribed_at IS 'When the person unsubscribed; NULL if subscribed';

    -- Erasure, exports and searches read this table with the suppressions, and cannot wait for the role script.
    -- A role that only reads the suppressions does not get the token.
    FOR command IN
        SELECT 'GRANT ' || CASE WHEN bool_or(privilege_type = 'INSERT') THEN string_agg(privilege_type, ', ')
            ELSE 'SELECT (address, account, category, unsubscribed_at, created_at)' END
            || ' ON email_subscriptions TO ' || grantee::regrole::text
        FROM pg_class, aclexplode(relacl)
        WHERE oid = to_regclass('email_suppressions') AND grantee NOT IN (0, relowner)
            AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        GROUP BY grantee HAVING bool_or(privilege_type = 'SELECT')
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""

# A table may be missing, or already have its column, for the reasons given in revision 0017.
# ADD COLUMN IF NOT EXISTS would lock the table even if the column exists.
ADD_COLUMN = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('{table}') IS NULL
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = 'category') THEN
        RETURN;
    END IF;
    ALTER TABLE {table} ADD COLUMN category text;{comment}

    -- The roles cannot wait for the role script, because running processes read a column as soon as it exists.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (category) ON {table} TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('{table}') AND attname = 'template' AND privilege_type IN ('SELECT', 'INSERT')
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""
DESCRIBE_COLUMN = """
    COMMENT ON COLUMN email_messages.category IS
        'The kind of optional email from which the recipient can unsubscribe; NULL if there is none';"""

EXTEND_SUPPRESSIONS = """\
DO $$
BEGIN
    IF to_regclass('email_suppressions') IS NOT NULL THEN
        COMMENT ON TABLE email_suppressions IS 'The addresses that receive no email, or no optional email';
        ALTER TABLE email_suppressions ADD COLUMN IF NOT EXISTS replaces_complaint boolean NOT NULL DEFAULT false;
        COMMENT ON COLUMN email_suppressions.replaces_complaint IS
            'True if the entry becomes a complaint again when the application removes it';
    END IF;
END $$"""


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    op.execute(CREATE_TABLE)
    # Retention locks the messages before their archive, so the opposite order could deadlock.
    op.execute(ADD_COLUMN.format(table="email_messages", comment=DESCRIBE_COLUMN))
    op.execute(ADD_COLUMN.format(table="email_messages_archive", comment=""))
    op.execute(EXTEND_SUPPRESSIONS)


def downgrade() -> None:
    """Revert the migration, which forgets who has unsubscribed."""
    for table in ("email_messages", "email_messages_archive"):
        op.drop_column(table, "category")
    op.drop_table("email_subscriptions")
    op.drop_column("email_suppressions", "replaces_complaint")
    op.create_table_comment("email_suppressions", "The addresses that receive no email while suppression is turned on")
