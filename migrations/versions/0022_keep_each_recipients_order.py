"""Send one person's emails in order

Revision: 0022, after 0021
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0022"
down_revision = "0021"
branch_labels = None
depends_on = None

RECIPIENT_INDEX = (
    "(hashtextextended(coalesce(account, '') || ' ' "
    """|| lower(btrim(split_part(coalesce("to"[1], cc[1], bcc[1]), '<', -1), '> ') COLLATE "C"), priority), """
    "template, due_at) "
    """WHERE status IN ('PENDING', 'SENDING') AND coalesce("to"[1], cc[1], bcc[1]) IS NOT NULL"""
)

# The emails of one transaction have the same created_at, so their ids decide their order. This is a UUIDv7.
ORDERED_ID = (
    "CAST(overlay(lpad(to_hex(CAST(extract(epoch FROM clock_timestamp()) * 4096000 AS bigint)), 15, '0') "
    "PLACING '7' FROM 13 FOR 0) || right(CAST(gen_random_uuid() AS text), 17) AS uuid)"
)

# The table may be missing, for the reasons given in revision 0017.
# Producers queue behind a statement that waits for this lock, so each attempt is brief. The first lock blocks no
# producer, and makes autovacuum yield. If no attempt succeeds, ALTER TABLE waits as usual.
SET_ID_DEFAULT = f"""\
DO $$
DECLARE
    original_timeout text := current_setting('lock_timeout');
BEGIN
    IF to_regclass('email_messages') IS NULL THEN
        RETURN;
    END IF;
    LOCK TABLE email_messages IN SHARE UPDATE EXCLUSIVE MODE;
    PERFORM set_config('lock_timeout', '50ms', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            LOCK TABLE email_messages;
            EXIT;
        EXCEPTION
            WHEN lock_not_available THEN PERFORM pg_sleep(0.1);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', original_timeout, true);
    ALTER TABLE email_messages ALTER COLUMN id SET DEFAULT {ORDERED_ID};
END $$"""  # noqa: S608


def load_revision(name: str) -> dict:
    """Return the names that an earlier revision defines."""
    return run_path(str(Path(__file__).with_name(f"{name}.py")))


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    op.execute(SET_ID_DEFAULT)
    add_index = load_revision("0021_index_lanes_and_waits")["ADD_INDEX"]
    op.execute(add_index.format(table="email_messages", name="email_messages_recipient", definition=RECIPIENT_INDEX))


def downgrade() -> None:
    """Revert the migration."""
    op.drop_index("email_messages_recipient", "email_messages")
    op.execute("ALTER TABLE email_messages ALTER COLUMN id SET DEFAULT gen_random_uuid()")
