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

FOUND = "These accounts have messages that were written with a plain id instead of Account(id): "
STEPS = """\
Each account now has its own entities and keys. The migration converts those of stored email, but not those of events.
1. Stop the old processes that pass a plain id. The database will refuse their messages.
2. Let the waiting events of these accounts finish, and resolve their dead letters. Stored events are still \
delivered, but a new event does not wait for them or replace them, and its requires and after do not find them.
3. Make your receivers identify a record by account and entity, and accept event numbers that start again at 1.
4. Run outbox-mail migrate in a terminal and confirm, or run outbox-mail migrate --yes.
5. If an API function relies on remote_id, list the ids with outbox-mail events ids list, and give each to its \
account with outbox-mail events ids set --account. Otherwise the function creates each record again.
6. Deploy. Pass the account when you cancel, erase or read a status. Emit an entity again before an event requires \
it, or wrap it in Shared if it belongs to no account. \
Do not repeat an earlier emit(), because its idempotency key no longer prevents a duplicate.
See docs/how-to/upgrade.md#plain-account-ids"""

# The key of a copy that resend has made. It names the original email, and has no prefix in any release.
COPY_KEY = "'^resend:[0-9a-f-]{36}:[0-9a-f]{32}$'"
HAS_OWN_ENTITY = "starts_with(entity_id, account || chr(31))"
HAS_OWN_EMAIL_NAMES = (
    f"{HAS_OWN_ENTITY} AND starts_with(ordering_key, account || chr(31)) "
    f"AND (starts_with(idempotency_key, account || chr(31)) OR idempotency_key ~ {COPY_KEY})"
)
# Erasure replaces the whole id of an event's entity.
HAS_OWN_EVENT_NAMES = f"{HAS_OWN_ENTITY} OR starts_with(entity_id, 'erased')"

# Stores the accounts in a setting, unless the transaction has already searched. outbox-mail migrate runs this before
# the other revisions, so a table may lack its account column. A table that has the trigger has been converted.
FIND_PLAIN_IDS = f"""\
DO $find$
DECLARE
    accounts text[] := ARRAY[]::text[];
    more text[];
    source record;
BEGIN
    IF current_setting('outbox_mail.plain_ids', true) <> '' THEN
        RETURN;
    END IF;
    BEGIN
        FOR source IN
            SELECT * FROM (VALUES
                ('email_messages', 'email_messages', $${HAS_OWN_EMAIL_NAMES}$$),
                ('email_messages_archive', 'email_messages', $${HAS_OWN_EMAIL_NAMES}$$),
                ('outbox_events', 'outbox_events', $${HAS_OWN_EVENT_NAMES}$$),
                ('outbox_event_deliveries_archive', 'outbox_events', $${HAS_OWN_EVENT_NAMES}$$)
            ) AS s (name, guarded, has_own_names)
            WHERE EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(s.name) AND attname = 'account')
                AND NOT EXISTS (
                    SELECT FROM pg_trigger WHERE tgrelid = to_regclass(s.guarded) AND tgname = 'outbox_refuse_plain_id')
        LOOP
            EXECUTE 'SELECT ARRAY(SELECT DISTINCT account FROM ' || source.name
                || ' WHERE account IS NOT NULL AND NOT (' || source.has_own_names || '))' INTO more;
            accounts := ARRAY(SELECT unnest(accounts) UNION SELECT unnest(more) ORDER BY 1);
        END LOOP;
        -- Rolling back releases the read locks, which would block the connection that builds indexes concurrently.
        RAISE SQLSTATE 'OM000';
    EXCEPTION
        WHEN SQLSTATE 'OM000' THEN PERFORM set_config('outbox_mail.plain_ids', accounts::text, true);
    END;
END $find$"""  # noqa: S608

REQUIRE_CONFIRMATION = f"""\
DO $confirm$
DECLARE
    accounts text[] := current_setting('outbox_mail.plain_ids');
BEGIN
    IF cardinality(accounts) > 0 AND current_setting('outbox_mail.plain_ids_confirmed', true) IS DISTINCT FROM 'true'
    THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = '{FOUND}' || array_to_string(accounts, ', ') || $$.
{STEPS}$$;
    END IF;
END $confirm$"""

TRIGGER_FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_refuse_plain_id() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    prefix text := NEW.account || chr(31);
    has_own_names boolean := starts_with(NEW.entity_id, prefix) AND starts_with(NEW.idempotency_key, prefix);
BEGIN
    IF TG_TABLE_NAME = 'email_messages' THEN
        has_own_names := has_own_names AND starts_with(NEW.ordering_key, prefix);
    END IF;
    IF has_own_names IS NOT FALSE OR NEW.idempotency_key ~ '^resend:[0-9a-f-]{36}:[0-9a-f]{32}$' THEN
        RETURN NULL;
    END IF;
    RAISE check_violation USING MESSAGE = 'Entities and keys belong to their account. In Python, upgrade '
        'outbox-mail or pass Account(id). In SQL, put the account and chr(31) before each entity id, idempotency key '
        'and ordering key. See docs/how-to/upgrade.md#plain-account-ids';
END $$"""

# A table may be missing, for the reasons given in revision 0017.
CREATE_TRIGGERS = """\
DO $$
BEGIN
    IF to_regclass('email_messages') IS NOT NULL THEN
        CREATE OR REPLACE TRIGGER outbox_refuse_plain_id AFTER INSERT ON email_messages FOR EACH ROW
        WHEN (NEW.account IS NOT NULL) EXECUTE FUNCTION outbox_refuse_plain_id();
    END IF;
    IF to_regclass('outbox_events') IS NOT NULL THEN
        CREATE OR REPLACE TRIGGER outbox_refuse_plain_id AFTER INSERT ON outbox_events FOR EACH ROW
        WHEN (NEW.account IS NOT NULL) EXECUTE FUNCTION outbox_refuse_plain_id();
    END IF;
END $$"""


def build_own_name_sql(column: str, condition: str = "true") -> str:
    """Return the SQL for the converted name in a column of ``m``. A name that would be too long stays as it is."""
    own_name = f"m.account || chr(31) || m.{column}"
    return f"""CASE WHEN strpos(m.{column}, chr(31)) = 0 AND char_length({own_name}) <= 255 AND {condition}
                THEN {own_name} ELSE m.{column} END"""


IS_NO_COPY = f"m.idempotency_key !~ {COPY_KEY}"
IS_FREE = "NOT EXISTS (SELECT FROM email_messages WHERE idempotency_key = m.account || chr(31) || m.idempotency_key)"

# Events, their counters and remote ids stay as they are. A remote id names no account, so it has no certain owner.
CONVERT_EMAILS = f"""\
DO $convert$
DECLARE
    paused bigint[];
BEGIN
    IF cardinality(current_setting('outbox_mail.plain_ids')::text[]) = 0 THEN
        RETURN;
    END IF;

    IF to_regclass('email_messages') IS NOT NULL AND to_regclass('outbox_holds') IS NOT NULL THEN
        -- Each account that uses a paused ordering key gets that pause, unless it has one of its own.
        WITH renamed AS (
            SELECT DISTINCT h.id, {build_own_name_sql("ordering_key")} AS own_key
            FROM outbox_holds h JOIN email_messages m ON m.ordering_key = h.value
            WHERE h.scope = 'ordering_key' AND NOT starts_with(m.ordering_key, m.account || chr(31))
                AND (h.until IS NULL OR h.until > now() OR h.repeats IS NOT NULL)),
        copied AS (
            INSERT INTO outbox_holds AS own (scope, value, kind, reason, held_by, created_at, starts_at, until, repeats)
            SELECT scope, own_key, kind, reason, held_by, created_at, starts_at, until, repeats
            FROM outbox_holds JOIN renamed USING (id) WHERE own_key <> value
            ON CONFLICT (scope, value, kind) DO UPDATE
            SET reason = excluded.reason, held_by = excluded.held_by, created_at = excluded.created_at,
                starts_at = excluded.starts_at, until = excluded.until, repeats = excluded.repeats,
                freed_at = NULL, noted_id = NULL
            WHERE own.until <= now() AND own.repeats IS NULL)
        SELECT ARRAY(SELECT id FROM renamed) INTO paused;
    END IF;

    IF to_regclass('email_messages') IS NOT NULL THEN
        -- The relay parks these again if they still have to wait under the new keys.
        UPDATE email_messages SET hold_id = NULL
        WHERE (hold_id = 0 OR hold_id = ANY (paused)) AND ordering_key IN (
            SELECT ordering_key FROM email_messages WHERE NOT starts_with(ordering_key, account || chr(31)));
        UPDATE email_messages m
        SET entity_id = {build_own_name_sql("entity_id")},
            ordering_key = {build_own_name_sql("ordering_key")},
            idempotency_key = {build_own_name_sql("idempotency_key", f"{IS_NO_COPY} AND {IS_FREE}")}
        WHERE account IS NOT NULL AND NOT ({HAS_OWN_EMAIL_NAMES});
    END IF;

    IF cardinality(paused) > 0 THEN
        DELETE FROM outbox_holds h
        WHERE h.id = ANY (paused) AND NOT EXISTS (SELECT FROM email_messages m WHERE m.ordering_key = h.value);
    END IF;

    IF to_regclass('email_messages_archive') IS NOT NULL THEN
        UPDATE email_messages_archive m
        SET entity_id = {build_own_name_sql("entity_id")},
            ordering_key = {build_own_name_sql("ordering_key")},
            idempotency_key = {build_own_name_sql("idempotency_key", IS_NO_COPY)}
        WHERE account IS NOT NULL AND NOT ({HAS_OWN_EMAIL_NAMES});
    END IF;
END $convert$"""  # noqa: S608

# The transaction may go on to migrate another outbox.
FORGET_PLAIN_IDS = (
    "SELECT set_config('outbox_mail.plain_ids', '', true), set_config('outbox_mail.plain_ids_confirmed', '', true)"
)


def load_revision(name: str) -> dict:
    """Return the names that an earlier revision defines."""
    return run_path(str(Path(__file__).with_name(f"{name}.py")))


def upgrade() -> None:
    """Apply the migration. The processes and roles of revision 0023 keep running, unless they use plain ids."""
    op.execute(FIND_PLAIN_IDS)
    op.execute(REQUIRE_CONFIRMATION)
    op.execute(REPLACE_FUNCTION.format(source=OLD_SIGNATURE, target=SIGNATURE, function=FUNCTION))
    op.execute(TRIGGER_FUNCTION)
    load_revision("0026_route_events_in_turns")["lock_tables"]("email_messages", "outbox_events")
    op.execute(CREATE_TRIGGERS)
    op.execute(CONVERT_EMAILS)
    op.execute(FORGET_PLAIN_IDS)


def downgrade() -> None:
    """Revert the migration. The converted names stay as they are."""
    op.execute("DROP FUNCTION IF EXISTS outbox_refuse_plain_id CASCADE")
    function = load_revision("0024_keep_sent_keys_by_default")["V3_FUNCTION"]
    op.execute(REPLACE_FUNCTION.format(source=SIGNATURE, target=OLD_SIGNATURE, function=function))
