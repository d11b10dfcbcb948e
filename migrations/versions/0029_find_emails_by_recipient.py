"""Find and cancel emails by recipient, and store their subjects

Revision: 0029, after 0028
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0029"
down_revision = "0028"
branch_labels = None
depends_on = None

OLD_SIGNATURE = "outbox_cancel_emails_v3(uuid, text, text, text, text, text[], boolean, text, boolean, boolean)"
SIGNATURE = "outbox_cancel_emails_v3(uuid, text, text, text, text, text[], boolean, text, boolean, boolean, text[])"

FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v3(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tags text[] DEFAULT NULL,
    free_sent_keys boolean DEFAULT false, account text DEFAULT NULL, own_names boolean DEFAULT true,
    all_accounts boolean DEFAULT false, recipients text[] DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $function$
#variable_conflict use_variable
DECLARE
    is_search boolean := id IS NULL AND idempotency_key IS NULL AND entity_id IS NULL;
    addresses text[] := ARRAY(
        SELECT lower(btrim(split_part(r, '<', -1), '> ') COLLATE "C") FROM pg_catalog.unnest(recipients) r);
    lock_count int := coalesce(nullif(current_setting('outbox_mail.cancel_locks', true), ''), '0');
    prefix text := account || chr(31);
    given_key text := idempotency_key;
    given_entity_id text := entity_id;
    selected uuid[];
    has_discarded boolean;
    stoppable uuid[];
    sent uuid[];
BEGIN
    IF NOT has_column_privilege('email_messages', 'status', 'UPDATE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied to cancel emails. As the owner of the tables, '
            'run the SQL from outbox-mail migrate --roles, and grant outbox_producer to this role';
    END IF;
    IF is_search AND tags[1] IS NULL AND recipients[1] IS NULL OR (entity_type IS NULL) <> (entity_id IS NULL) THEN
        RAISE invalid_parameter_value
            USING MESSAGE = 'Pass id, idempotency_key, tags, recipients, or entity_type and entity_id';
    END IF;
    IF account = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'account must not be empty';
    END IF;
    IF all_accounts AND (account IS NOT NULL OR idempotency_key IS NOT NULL OR entity_id IS NOT NULL) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Pass all_accounts without an account, a key or an entity';
    END IF;
    -- An account's names are built as in outbox/own_names.py. The given form is matched too, because revision 0027
    -- leaves a name as it is if the prefix would make it clash or too long.
    IF own_names AND account IS NOT NULL THEN
        idempotency_key := prefix || idempotency_key;
        entity_id := prefix || entity_id;
    ELSIF NOT starts_with(idempotency_key, prefix) OR NOT starts_with(entity_id, prefix) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Entities and keys belong to their account. In Python, upgrade '
            'outbox-mail or pass Account(id). In SQL, remove own_names. See docs/how-to/upgrade.md#plain-account-ids';
    END IF;

    -- Concurrent moves take turns, so that each one cancels the replacement that the previous one enqueued.
    -- A transaction takes only its share of the lock table, which would otherwise overflow in a long loop.
    IF id IS NULL AND lock_count < current_setting('max_locks_per_transaction')::int THEN
        PERFORM pg_advisory_xact_lock(pg_catalog.hashtextextended(
            coalesce(entity_type || ' ' || entity_id, idempotency_key, pg_catalog.concat(account, tags, addresses[1])),
            7035617));
        PERFORM set_config('outbox_mail.cancel_locks', (lock_count + 1)::text, true);
    END IF;

    -- An operator may commit a copy while the lock below is awaited. Its original is then discarded, so select again.
    FOR pass IN 1..2 LOOP
        IF is_search AND recipients IS NOT NULL THEN
            -- This is one statement, because an email moves from one index to the other when it finishes.
            selected := ARRAY(
                SELECT m.id FROM pg_catalog.unnest(addresses) a, LATERAL (
                    SELECT m.id FROM email_messages m
                    WHERE ((m.status IN ('SENT', 'FAILED') OR pg_catalog.cardinality(m."to")
                                + pg_catalog.cardinality(m.cc) + pg_catalog.cardinality(m.bcc) > 1)
                            AND greatest(pg_catalog.array_ndims(m."to"), pg_catalog.array_ndims(m.cc),
                                pg_catalog.array_ndims(m.bcc)) = 1) IS TRUE
                        AND pg_catalog.jsonb_path_query_array(replace(translate(lower(
                            pg_catalog.jsonb_path_query_array(pg_catalog.jsonb_object(
                                pg_catalog.array_remove(
                                    m."to" OPERATOR(pg_catalog.||) m.cc OPERATOR(pg_catalog.||) m.bcc, NULL),
                                pg_catalog.array_remove(
                                    m."to" OPERATOR(pg_catalog.||) m.cc OPERATOR(pg_catalog.||) m.bcc, NULL)),
                                '$.*')::text COLLATE "C"), '> ', ''), '<', '","')::jsonb, '$[*]?(@ like_regex "@")')
                            @> pg_catalog.jsonb_build_array(translate(a, '> ', ''))
                    OFFSET 0) m
                UNION ALL
                SELECT m.id FROM pg_catalog.unnest(addresses) a, pg_catalog.generate_series(1, 3) p, LATERAL (
                    SELECT m.id FROM email_messages m
                    WHERE m.status IN ('PENDING', 'SENDING') AND coalesce(m."to"[1], m.cc[1], m.bcc[1]) IS NOT NULL
                        AND pg_catalog.hashtextextended((coalesce(m.account, '') || ' ') || lower(btrim(
                            split_part(coalesce(m."to"[1], m.cc[1], m.bcc[1]), '<', -1), '> ') COLLATE "C"), m.priority)
                            = pg_catalog.hashtextextended(coalesce(account, '') || ' ' || a, p)
                    OFFSET 0) m
                UNION ALL
                SELECT m.id FROM email_messages m
                WHERE all_accounts AND m.status IN ('PENDING', 'SENDING')
                    AND coalesce(m."to"[1], m.cc[1], m.bcc[1]) IS NOT NULL
                    AND lower(btrim(split_part(coalesce(m."to"[1], m.cc[1], m.bcc[1]), '<', -1), '> ') COLLATE "C")
                        = ANY (addresses));
        ELSIF is_search THEN
            selected := ARRAY(
                SELECT m.id FROM email_messages m
                WHERE m.tags OPERATOR(pg_catalog.@>) tags AND m.tags OPERATOR(pg_catalog.<>) '{}'::text[]);
        ELSIF idempotency_key IS NOT NULL THEN
            selected := ARRAY(
                SELECT m.id FROM email_messages m
                WHERE m.idempotency_key IN (idempotency_key, given_key) AND (id IS NULL OR m.id = id) IS TRUE);
        ELSIF id IS NOT NULL THEN
            selected := ARRAY[id];
        ELSE
            selected := ARRAY(
                SELECT m.id FROM email_messages m
                WHERE m.entity_type = entity_type AND m.entity_id IN (entity_id, given_entity_id));
        END IF;

        -- A copy has the entity, template and tags of its original, but its own id and key. The audit log links the
        -- two, and outlives them. Each entry of a resend lists the original and then the copy.
        IF (id IS NOT NULL OR idempotency_key IS NOT NULL) AND selected[1] IS NOT NULL THEN
            selected := ARRAY(
                WITH RECURSIVE family (member) AS (
                    SELECT pg_catalog.unnest(selected)
                    UNION
                    SELECT j.message_ids[2] FROM family f, LATERAL (
                        SELECT j.action, j.message_ids FROM outbox_journal j
                        WHERE j.message_ids OPERATOR(pg_catalog.@>) ARRAY[f.member] OFFSET 0) j
                    WHERE j.action = 'resend' AND j.message_ids[1] = f.member)
                SELECT f.member FROM family f);
        END IF;

        -- An email that an earlier call stopped is skipped, unless it has kept its key. So is one that is addressed to
        -- somebody other than the recipients.
        selected := ARRAY(
            SELECT m.id FROM email_messages m
            WHERE selected[1] IS NOT NULL AND m.id = ANY (selected)
                AND (m.error_code IS DISTINCT FROM 'cancelled_by_application' OR m.idempotency_key IS NOT NULL) IS TRUE
                AND (entity_id IS NULL
                    OR m.entity_type = entity_type AND m.entity_id IN (entity_id, given_entity_id)) IS TRUE
                AND (template IS NULL OR m.template = template
                    OR (template, m.template) = ('outbox_mail/ready_made', 'outbox_mail/ready_made_readable'))
                AND (m.account IS NOT DISTINCT FROM account
                    OR account IS NULL AND (id IS NOT NULL OR all_accounts)) IS TRUE
                AND (tags IS NULL OR m.tags OPERATOR(pg_catalog.@>) tags) IS TRUE
                AND (recipients IS NULL OR NOT EXISTS (
                    SELECT FROM pg_catalog.unnest(CASE WHEN pg_catalog.cardinality(m."to") > 0 THEN m."to"
                        ELSE m.cc OPERATOR(pg_catalog.||) m.bcc END) r
                    WHERE (lower(btrim(split_part(r, '<', -1), '> ') COLLATE "C") = ANY (addresses)) IS NOT TRUE)));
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
    END IF;

    -- The content is removed. An email that had already failed keeps its error after the new reason.
    UPDATE email_messages m
    SET status = 'FAILED', locked_at = NULL, sent_at = NULL, failed_at = coalesce(m.failed_at, now()), hold_id = NULL,
        error_code = 'cancelled_by_application',
        error_message = CASE WHEN m.status = 'PENDING' THEN 'cancelled by the application'
            WHEN m.error_code = 'cancelled_by_application' THEN m.error_message
            ELSE pg_catalog.left(pg_catalog.concat(
                'cancelled by the application (was ', m.error_code, ': ', m.error_message, ')'), 1000) END,
        parameters = '{"$secrets": {"content": null}}', parameter_types = NULL, subject = NULL,
        idempotency_key = CASE WHEN free_sent_keys IS NOT TRUE AND (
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

# A table may be missing, or already have its column and index, for the reasons given in revision 0017.
# ADD COLUMN IF NOT EXISTS would lock the table even if the column exists.
ADD_COLUMN = """\
DO $$
DECLARE
    command text;
BEGIN
    IF to_regclass('{table}') IS NULL
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = 'subject') THEN
        RETURN;
    END IF;
    ALTER TABLE {table} ADD COLUMN subject text;{comment}

    -- A role that reads the recipients gets the subject, because running processes read a column as soon as it exists.
    FOR command IN
        SELECT 'GRANT ' || privilege_type || ' (subject) ON {table} TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('{table}')
            AND (attname, privilege_type) IN (('to', 'SELECT'), ('parameters', 'INSERT'), ('parameters', 'UPDATE'))
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""
DESCRIBE_COLUMN = """
    COMMENT ON COLUMN email_messages.subject IS
        'The subject that statuses show; NULL if it is sensitive, or has not been rendered';"""

INDEX = """\
USING gin (jsonb_path_query_array(replace(translate(lower(jsonb_path_query_array(
    jsonb_object(array_remove("to" || cc || bcc, NULL), array_remove("to" || cc || bcc, NULL)), '$.*')::text
    COLLATE "C"), '> ', ''), '<', '","')::jsonb, '$[*]?(@ like_regex "@")') jsonb_path_ops) WITH (fastupdate = off)
WHERE ((status IN ('SENT', 'FAILED') OR cardinality("to") + cardinality(cc) + cardinality(bcc) > 1)
    AND greatest(array_ndims("to"), array_ndims(cc), array_ndims(bcc)) = 1) IS TRUE"""


def load_revision(name: str) -> dict:
    """Return the names that an earlier revision defines."""
    return run_path(str(Path(__file__).with_name(f"{name}.py")))


def upgrade() -> None:
    """Apply the migration. No table is rewritten, and the processes and roles of revision 0023 keep running."""
    # Retention locks the messages before their archive, so the opposite order could deadlock.
    op.execute(ADD_COLUMN.format(table="email_messages", comment=DESCRIBE_COLUMN))
    op.execute(ADD_COLUMN.format(table="email_messages_archive", comment=""))
    add_index = load_revision("0021_index_lanes_and_waits")["ADD_INDEX"]
    op.execute(add_index.format(table="email_messages", name="email_messages_addresses", definition=INDEX))
    replace_function = load_revision("0027_give_accounts_their_names")["REPLACE_FUNCTION"]
    op.execute(replace_function.format(source=OLD_SIGNATURE, target=SIGNATURE, function=FUNCTION))


def downgrade() -> None:
    """Revert the migration."""
    earlier = load_revision("0027_give_accounts_their_names")
    op.execute(earlier["REPLACE_FUNCTION"].format(source=SIGNATURE, target=OLD_SIGNATURE, function=earlier["FUNCTION"]))
    op.drop_index("email_messages_addresses")
    for table in ("email_messages", "email_messages_archive"):
        op.drop_column(table, "subject")
