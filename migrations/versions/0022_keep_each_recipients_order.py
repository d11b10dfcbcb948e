"""Send one person's emails in order, and find and cancel emails by account and tag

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

ACCOUNT_INDEX = "(account, created_at, id) WHERE account IS NOT NULL"
INDEXES = (
    ("email_messages", "recipient", RECIPIENT_INDEX),
    ("email_messages", "account", ACCOUNT_INDEX),
    ("email_messages", "tags", "USING gin (tags) WHERE tags <> '{}'::text[]"),
    ("outbox_events", "account", ACCOUNT_INDEX),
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

FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_cancel_emails(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $function$
#variable_conflict use_variable
DECLARE
    free_sent_keys boolean := nullif(current_setting('outbox_mail.cancel_free_sent_keys', true), '');
    only_account text := nullif(current_setting('outbox_mail.cancel_account', true), '');
    required_tags text[] := nullif(current_setting('outbox_mail.cancel_tags', true), '');
    is_selected_by_tags boolean := id IS NULL AND idempotency_key IS NULL AND entity_id IS NULL;
    lock_count int := coalesce(nullif(current_setting('outbox_mail.cancel_locks', true), ''), '0');
    selected uuid[];
    copies uuid[] := '{}';
    has_discarded boolean;
    stoppable uuid[];
    sent uuid[];
    mailings text[];
    is_guessed boolean := false;
BEGIN
    IF NOT has_column_privilege('email_messages', 'status', 'UPDATE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied to cancel emails. As the owner of the tables, '
            'run the SQL from outbox-mail migrate --roles, and grant outbox_producer to this role';
    END IF;
    IF is_selected_by_tags AND required_tags[1] IS NULL OR (entity_type IS NULL) <> (entity_id IS NULL) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Pass id, idempotency_key, or entity_type and entity_id';
    END IF;
    IF is_selected_by_tags THEN
        free_sent_keys := coalesce(free_sent_keys, false);
    END IF;

    -- Concurrent moves take turns, so that each one cancels the replacement that the previous one enqueued.
    -- A transaction takes only its share of the lock table, which would otherwise overflow in a long loop.
    IF id IS NULL AND lock_count < current_setting('max_locks_per_transaction')::int THEN
        PERFORM pg_advisory_xact_lock(pg_catalog.hashtextextended(
            pg_catalog.concat(tag, ' ', coalesce(
                entity_type || ' ' || entity_id, idempotency_key, pg_catalog.concat(only_account, required_tags))),
            7035617));
        PERFORM set_config('outbox_mail.cancel_locks', (lock_count + 1)::text, true);
    END IF;

    -- An operator may commit a copy while the lock below is awaited. Its original is then discarded, so select again.
    FOR pass IN 1..2 LOOP
        IF is_selected_by_tags THEN
            selected := ARRAY(
                SELECT m.id FROM email_messages m
                WHERE m.tags OPERATOR(pg_catalog.@>) required_tags AND m.tags OPERATOR(pg_catalog.<>) '{}'::text[]);
        ELSIF idempotency_key IS NOT NULL THEN
            selected := ARRAY(
                SELECT m.id FROM email_messages m
                WHERE m.idempotency_key = idempotency_key AND (id IS NULL OR m.id = id) IS TRUE);
        ELSIF id IS NOT NULL THEN
            selected := ARRAY[id];
        ELSE
            selected := ARRAY(
                SELECT m.id FROM email_messages m WHERE m.entity_type = entity_type AND m.entity_id = entity_id);
        END IF;

        -- A copy has the entity, template and tags of its original, but its own id and key. The audit log links the
        -- two, and outlives them. Each entry of a resend lists the original and then the copy.
        IF (id IS NOT NULL OR idempotency_key IS NOT NULL) AND selected[1] IS NOT NULL THEN
            IF pg_catalog.has_table_privilege(pg_catalog.to_regclass('outbox_journal'), 'SELECT') THEN
                copies := ARRAY(
                    WITH RECURSIVE family (member) AS (
                        SELECT selected[1]
                        UNION
                        SELECT j.message_ids[2] FROM family f, LATERAL (
                            SELECT j.action, j.message_ids FROM outbox_journal j
                            WHERE j.message_ids OPERATOR(pg_catalog.@>) ARRAY[f.member] OFFSET 0) j
                        WHERE j.action = 'resend' AND j.message_ids[1] = f.member)
                    SELECT f.member FROM family f WHERE f.member <> selected[1]);
                selected := pg_catalog.array_cat(selected, copies);
            ELSE
                RAISE WARNING 'Any copies that operators have made of this email were not cancelled. '
                    'Grant SELECT on outbox_journal to this role, or run the SQL from outbox-mail migrate --roles';
            END IF;
        END IF;

        -- An email that an earlier call stopped is skipped, unless it has kept its key.
        selected := ARRAY(
            SELECT m.id FROM email_messages m
            WHERE selected[1] IS NOT NULL AND m.id = ANY (selected)
                AND (m.error_code IS DISTINCT FROM 'cancelled_by_application'
                    OR free_sent_keys IS NOT NULL AND m.idempotency_key IS NOT NULL) IS TRUE
                AND (entity_id IS NULL OR m.entity_type = entity_type AND m.entity_id = entity_id) IS TRUE
                AND (template IS NULL OR m.template = template
                    OR (template, m.template) = ('outbox_mail/ready_made', 'outbox_mail/ready_made_readable'))
                AND (only_account IS NULL OR m.account = only_account) IS TRUE
                AND (required_tags IS NULL OR m.tags OPERATOR(pg_catalog.@>) required_tags) IS TRUE
                AND (tag IS NULL OR tag = ANY (m.tags)));
        IF selected[1] IS NULL THEN
            RETURN;
        END IF;

        -- Locking comes first, so that no status changes and the statements below see every attempt.
        SELECT pg_catalog.bool_or(m.error_code = 'discarded') INTO has_discarded FROM (
            SELECT m.error_code FROM email_messages m WHERE m.id = ANY (selected) AND (m.status <> 'SENT') IS TRUE
            FOR NO KEY UPDATE) m;
        EXIT WHEN has_discarded IS NOT TRUE;
    END LOOP;

    -- FAILED emails are included, so that no operator can requeue them.
    stoppable := ARRAY(
        SELECT m.id FROM email_messages m
        WHERE m.id = ANY (selected) AND (m.status IN ('PENDING') OR m.status = 'FAILED') IS TRUE);
    sent := ARRAY(SELECT pg_catalog.unnest(selected) EXCEPT SELECT pg_catalog.unnest(stoppable));

    -- An attempt cannot be interrupted. If it fails, the worker or the reaper finds this code and cancels the email.
    UPDATE email_messages m SET error_code = 'cancelling_by_application', error_message = 'cancelled by the application'
    WHERE sent[1] IS NOT NULL AND m.id = ANY (sent) AND (m.status = 'SENDING') IS TRUE;

    IF free_sent_keys THEN
        UPDATE email_messages m SET idempotency_key = NULL
        WHERE sent[1] IS NOT NULL AND m.id = ANY (sent) AND (m.idempotency_key IS NOT NULL) IS TRUE;
    ELSIF free_sent_keys IS NULL THEN
        -- Legacy: this guess is frozen, so add no cases. Sent emails keep their keys in a mailing, where no single
        -- email reaches all the recipients, and if they are unscheduled and an entity alone selects them.
        -- A copy for a corrected address must not make its original look like part of a mailing.
        SELECT pg_catalog.count(*) > 0 INTO is_guessed FROM email_messages m
        WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL AND m.id <> ALL (copies)) IS TRUE
            AND (m.status NOT IN ('PENDING', 'FAILED') OR (
            (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
            OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0)));
        mailings := ARRAY(
            SELECT m.template
            FROM email_messages m, pg_catalog.array_cat(m."to", pg_catalog.array_cat(m.cc, m.bcc)) recipients,
                pg_catalog.unnest(recipients) recipient
            WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL AND m.id <> ALL (copies)) IS TRUE
            GROUP BY m.template
            HAVING pg_catalog.count(DISTINCT recipient) > pg_catalog.max(pg_catalog.cardinality(recipients)));
        UPDATE email_messages m SET idempotency_key = NULL
        WHERE sent[1] IS NOT NULL AND m.id = ANY (sent)
            AND (m.idempotency_key IS NOT NULL AND m.id <> ALL (copies) AND m.template <> ALL (mailings)
                AND (pg_catalog.num_nonnulls(id, idempotency_key, template) > 0 OR m.send_at IS NOT NULL)) IS TRUE;
        IF is_guessed THEN
            RAISE WARNING 'An email with an idempotency key was too late to cancel. '
                'Call outbox_cancel_emails_v2 with free_sent_keys => true to free such keys, or false to keep them';
        END IF;
    END IF;
    PERFORM set_config('outbox_mail.cancel_guessed', is_guessed::text, true);

    -- The content is removed. An email that had already failed keeps its error after the new reason.
    UPDATE email_messages m
    SET status = 'FAILED', locked_at = NULL, sent_at = NULL, failed_at = coalesce(m.failed_at, now()), hold_id = NULL,
        error_code = 'cancelled_by_application',
        error_message = CASE WHEN m.status = 'PENDING' THEN 'cancelled by the application'
            WHEN m.error_code = 'cancelled_by_application' THEN m.error_message
            ELSE pg_catalog.left(pg_catalog.concat(
                'cancelled by the application (was ', m.error_code, ': ', m.error_message, ')'), 1000) END,
        parameters = '{"$secrets": {"content": null}}', parameter_types = NULL,
        idempotency_key = CASE WHEN free_sent_keys IS FALSE AND (
            (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
            OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0))
            THEN m.idempotency_key END
    WHERE stoppable[1] IS NOT NULL AND m.id = ANY (stoppable);

    -- Adding zero keeps the planner from reading the whole index on created_at to avoid a sort.
    RETURN QUERY
        SELECT m.id, m.error_code IS NOT DISTINCT FROM 'cancelled_by_application' AND NOT (
            (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
            OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0))
        FROM email_messages m WHERE m.id = ANY (selected) ORDER BY m.created_at + interval '0', m.id;
END $function$"""

V3_SIGNATURE = "outbox_cancel_emails_v3(uuid, text, text, text, text, text[], boolean, text, boolean)"
V3_FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v3(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tags text[] DEFAULT NULL,
    free_sent_keys boolean DEFAULT NULL, account text DEFAULT NULL, own_names boolean DEFAULT true)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    IF account = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'account must not be empty';
    END IF;
    IF own_names AND account IS NOT NULL THEN
        idempotency_key := account || chr(31) || idempotency_key;
        entity_id := account || chr(31) || entity_id;
    END IF;
    PERFORM set_config('outbox_mail.cancel_tags', coalesce(tags::text, ''), true);
    PERFORM set_config('outbox_mail.cancel_account', coalesce(account, ''), true);
    RETURN QUERY SELECT * FROM outbox_cancel_emails_v2(
        id, idempotency_key, entity_type, entity_id, template, NULL, free_sent_keys);
    PERFORM set_config('outbox_mail.cancel_tags', '', true);
    PERFORM set_config('outbox_mail.cancel_account', '', true);
END $function$"""


def load_revision(name: str) -> dict:
    """Return the names that an earlier revision defines."""
    return run_path(str(Path(__file__).with_name(f"{name}.py")))


def define_cancel_function(definition: str) -> None:
    """Replace ``outbox_cancel_emails``, and keep its owner and privileges."""
    revision_0018 = load_revision("0018_store_attachments_and_free_keys")
    revision_0018["define_function"](revision_0018["SIGNATURE"], definition)


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and workers written for revision 0014 keep running."""
    define_cancel_function(FUNCTION)
    load_revision("0018_store_attachments_and_free_keys")["define_function"](V3_SIGNATURE, V3_FUNCTION)
    op.execute(SET_ID_DEFAULT)
    add_index = load_revision("0021_index_lanes_and_waits")["ADD_INDEX"]
    for table, suffix, definition in INDEXES:
        op.execute(add_index.format(table=table, name=f"{table}_{suffix}", definition=definition))


def downgrade() -> None:
    """Revert the migration."""
    define_cancel_function(load_revision("0020_cancel_emails_in_flight")["FUNCTION"])
    op.execute(f"DROP FUNCTION {V3_SIGNATURE}")
    for table, suffix, _ in INDEXES:
        op.drop_index(f"{table}_{suffix}", table)
    op.execute("ALTER TABLE email_messages ALTER COLUMN id SET DEFAULT gen_random_uuid()")
