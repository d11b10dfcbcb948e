"""Give every account its own entities and keys

Revision: 0027, after 0026
"""

from pathlib import Path
from runpy import run_path

from alembic import op

revision = "0027"
down_revision = "0026"
branch_labels = None
depends_on = None

OLD_SIGNATURE = "outbox_cancel_emails_v3(uuid, text, text, text, text, text[], boolean, text, boolean)"
SIGNATURE = "outbox_cancel_emails_v3(uuid, text, text, text, text, text[], boolean, text, boolean, boolean)"

FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v3(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tags text[] DEFAULT NULL,
    free_sent_keys boolean DEFAULT false, account text DEFAULT NULL, own_names boolean DEFAULT true,
    all_accounts boolean DEFAULT false)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $function$
#variable_conflict use_variable
DECLARE
    is_selected_by_tags boolean := id IS NULL AND idempotency_key IS NULL AND entity_id IS NULL;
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
    IF is_selected_by_tags AND tags[1] IS NULL OR (entity_type IS NULL) <> (entity_id IS NULL) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Pass id, idempotency_key, tags, or entity_type and entity_id';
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
            coalesce(entity_type || ' ' || entity_id, idempotency_key, pg_catalog.concat(account, tags)), 7035617));
        PERFORM set_config('outbox_mail.cancel_locks', (lock_count + 1)::text, true);
    END IF;

    -- An operator may commit a copy while the lock below is awaited. Its original is then discarded, so select again.
    FOR pass IN 1..2 LOOP
        IF is_selected_by_tags THEN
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

        -- An email that an earlier call stopped is skipped, unless it has kept its key.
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
                AND (tags IS NULL OR m.tags OPERATOR(pg_catalog.@>) tags) IS TRUE);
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
        parameters = '{"$secrets": {"content": null}}', parameter_types = NULL,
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

# Another argument makes another function, and calls would be ambiguous if both existed. So the new one takes the old
# one's schema, owner, privileges and search path, and the old one is dropped. It is already gone if this runs again.
REPLACE_FUNCTION = """\
DO $replace$
DECLARE
    place text := (
        SELECT pronamespace::regnamespace::text FROM pg_proc
        WHERE oid = 'outbox_cancel_emails(uuid, text, text, text, text, text)'::regprocedure);
    source pg_proc;
    target regprocedure;
    statement text;
BEGIN
    SELECT * INTO source FROM pg_proc WHERE oid = to_regprocedure(place || '.{source}');
    IF NOT FOUND THEN
        RETURN;
    END IF;
    EXECUTE replace($create${function}$create$, 'REPLACE FUNCTION ', 'REPLACE FUNCTION ' || place || '.');
    target := to_regprocedure(place || '.{target}');
    EXECUTE 'ALTER FUNCTION ' || target::text || ' OWNER TO ' || source.proowner::regrole::text;

    FOR statement IN
        SELECT 'REVOKE ALL ON FUNCTION ' || target::text || ' FROM '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') || ' CASCADE'
        FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner))) WHERE oid = target
    LOOP
        EXECUTE statement;
    END LOOP;
    FOR statement IN
        SELECT 'GRANT EXECUTE ON FUNCTION ' || target::text || ' TO '
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
            || CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
        FROM aclexplode(coalesce(source.proacl, acldefault('f', source.proowner)))
        UNION ALL SELECT 'ALTER FUNCTION ' || target::text || ' SECURITY DEFINER' WHERE source.prosecdef
        UNION ALL SELECT 'ALTER FUNCTION ' || target::text || ' SET ' || entry
        FROM pg_catalog.unnest(source.proconfig) entry WHERE starts_with(entry, 'search_path=')
    LOOP
        EXECUTE statement;
    END LOOP;
    EXECUTE 'DROP FUNCTION ' || source.oid::regprocedure::text;
END $replace$"""


def upgrade() -> None:
    """Apply the migration. The processes and roles of revision 0023 keep running, unless they use plain ids."""
    op.execute(REPLACE_FUNCTION.format(source=OLD_SIGNATURE, target=SIGNATURE, function=FUNCTION))


def downgrade() -> None:
    """Revert the migration."""
    function = run_path(str(Path(__file__).with_name("0024_keep_sent_keys_by_default.py")))["V3_FUNCTION"]
    op.execute(REPLACE_FUNCTION.format(source=SIGNATURE, target=OLD_SIGNATURE, function=function))
