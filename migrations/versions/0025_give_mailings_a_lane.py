"""Let a mailing without a template take turns with single emails

Revision: 0025, after 0024
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0025"
down_revision = "0024"
branch_labels = None
depends_on = None

# A table may be missing, or already have its column and index, for the reasons given in revision 0017.
# ADD COLUMN IF NOT EXISTS would lock the table even if the column exists.
ADD_COLUMN = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('{table}') IS NULL
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = 'is_mailing') THEN
        RETURN;
    END IF;
    ALTER TABLE {table} ADD COLUMN is_mailing boolean;{comment}

    -- The roles cannot wait for the role script, because running processes read a column as soon as it exists.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (is_mailing) ON {table} TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('{table}')
            AND (attname, privilege_type) IN (('template_version', 'SELECT'), ('template', 'INSERT'))
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""
COMMENT = """
    COMMENT ON COLUMN email_messages.is_mailing IS
        'True if an email without a template is part of a mailing, which takes turns with single emails';"""

# outbox-mail migrate also runs these beforehand, so that it can index the column concurrently.
# The archive comes first, so that retention can always copy the column.
ALTER_TABLES = {
    "email_messages_archive": ADD_COLUMN.format(table="email_messages_archive", comment=""),
    "email_messages": ADD_COLUMN.format(table="email_messages", comment=COMMENT),
}

INDEX = (
    "(COALESCE(hold_id, 0::bigint), priority, COALESCE(account, ''::text), "
    "((template || ' '::text) || (is_mailing IS TRUE)::text), due_at) "
    "WHERE starts_with(template, 'outbox_mail/') AND status = 'PENDING' AND published_at IS NULL "
    "AND (hold_id = 0) IS NOT TRUE"
)


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    # Retention locks the messages before their archive, so the opposite order could deadlock in one transaction.
    for statement in reversed(ALTER_TABLES.values()):
        op.execute(statement)
    add_index = run_path(str(Path(__file__).with_name("0021_index_lanes_and_waits.py")))["ADD_INDEX"]
    op.execute(add_index.format(table="email_messages", name="email_messages_mailing", definition=INDEX))


def downgrade() -> None:
    """Revert the migration. Dropping the column also drops its index."""
    for table in ALTER_TABLES:
        op.drop_column(table, "is_mailing")
