"""The database function with which an application cancels its emails, from Python or from SQL.

As a function, it can be granted to a role that may not otherwise change emails. A change to it needs a migration.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from outbox_mail.constants import APPLICATION_CANCEL_CODE, APPLICATION_CANCELLING_CODE, PRERENDERED_NAMES
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.records import MAX_ERROR_MESSAGE_CHARS
from outbox_mail.outbox.status import CANCEL, Status
from outbox_mail.outbox.transition_sql import build_guard_sql, build_set_clause

FUNCTION_NAME: Final = "outbox_cancel_emails"
FUNCTION_SIGNATURE: Final = f"{FUNCTION_NAME}(uuid, text, text, text, text, text)"
V2_FUNCTION_NAME: Final = "outbox_cancel_emails_v2"
V2_FUNCTION_SIGNATURE: Final = f"{V2_FUNCTION_NAME}(uuid, text, text, text, text, text, boolean)"
_FREE_SENT_KEYS_SETTING: Final = "outbox_mail.cancel_free_sent_keys"
GUESSED_SETTING: Final = "outbox_mail.cancel_guessed"
"""A setting that is ``true`` if the last call that returned rows needed ``free_sent_keys``, but lacked it."""

_MAY_HAVE_ARRIVED_SQL: Final = """(
            (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
            OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0))\
"""

CANCEL_REASON: Final = "cancelled by the application"
# Only a template knows which parameters are secret, so all are removed. Workers of every release fail an email whose
# secret is null, instead of sending it.
_REMOVE_CONTENT_SQL: Final = """parameters = '{"$secrets": {"content": null}}', parameter_types = NULL"""

_REASON_WITH_ERROR_SQL: Final = f"""pg_catalog.left(pg_catalog.concat(
                '{CANCEL_REASON} (was ', m.error_code, ': ', m.error_message, ')'), {MAX_ERROR_MESSAGE_CHARS})"""

COMPLETE_CANCELLATION_SQL: Final = f"""
    UPDATE email_messages m
    SET {build_set_clause(CANCEL)}, error_code = '{APPLICATION_CANCEL_CODE}', {_REMOVE_CONTENT_SQL},
        error_message = CASE WHEN m.status = '{Status.FAILED}' OR {_MAY_HAVE_ARRIVED_SQL}
            THEN {_REASON_WITH_ERROR_SQL} ELSE '{CANCEL_REASON}' END,
        idempotency_key = CASE WHEN {_MAY_HAVE_ARRIVED_SQL} THEN m.idempotency_key END
    WHERE m.id = %(id)s AND ({build_guard_sql(CANCEL)} OR m.status = '{Status.FAILED}') IS TRUE"""
"""Cancels an email that the function marked in flight, after the failure of that attempt was recorded.

The email keeps the attempt's error if that was final, or if the email may have arrived.
"""

# The function may run as its owner, and other roles may be able to create objects in its schema. So every call whose
# arguments do not match a built-in signature exactly names pg_catalog, and a closer match cannot replace it.
# A session keeps its plans while the table grows, so sequential scans are off. IS TRUE hides a condition from indexes.
# An empty array would let the planner read the whole of any partial index, so each array is tested first.
CREATE_FUNCTION_SQL: Final = f"""\
CREATE OR REPLACE FUNCTION {FUNCTION_NAME}(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $function$
#variable_conflict use_variable
DECLARE
    free_sent_keys boolean := nullif(current_setting('{_FREE_SENT_KEYS_SETTING}', true), '');
    lock_count int := coalesce(nullif(current_setting('outbox_mail.cancel_locks', true), ''), '0');
    selected uuid[];
    stoppable uuid[];
    sent uuid[];
    mailings text[];
    is_guessed boolean := false;
BEGIN
    IF NOT has_column_privilege('email_messages', 'status', 'UPDATE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied to cancel emails. As the owner of the tables, '
            'run the SQL from outbox-mail migrate --roles, and grant outbox_producer to this role';
    END IF;
    IF id IS NULL AND idempotency_key IS NULL AND entity_id IS NULL OR (entity_type IS NULL) <> (entity_id IS NULL) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Pass id, idempotency_key, or entity_type and entity_id';
    END IF;

    -- Concurrent moves take turns, so that each one cancels the replacement that the previous one enqueued.
    -- A transaction takes only its share of the lock table, which would otherwise overflow in a long loop.
    IF id IS NULL AND lock_count < current_setting('max_locks_per_transaction')::int THEN
        PERFORM pg_advisory_xact_lock(pg_catalog.hashtextextended(
            pg_catalog.concat(tag, ' ', coalesce(entity_type || ' ' || entity_id, idempotency_key)),
            {AdvisoryLock.CANCELLATION}));
        PERFORM set_config('outbox_mail.cancel_locks', (lock_count + 1)::text, true);
    END IF;

    IF id IS NOT NULL THEN
        selected := ARRAY[id];
    ELSIF idempotency_key IS NOT NULL THEN
        selected := ARRAY(SELECT m.id FROM email_messages m WHERE m.idempotency_key = idempotency_key);
    ELSE
        selected := ARRAY(
            SELECT m.id FROM email_messages m WHERE m.entity_type = entity_type AND m.entity_id = entity_id);
    END IF;
    -- An email that an earlier call stopped is skipped, unless it has kept its key.
    selected := ARRAY(
        SELECT m.id FROM email_messages m
        WHERE selected[1] IS NOT NULL AND m.id = ANY (selected)
            AND (m.error_code IS DISTINCT FROM '{APPLICATION_CANCEL_CODE}'
                OR free_sent_keys IS NOT NULL AND m.idempotency_key IS NOT NULL) IS TRUE
            AND (idempotency_key IS NULL OR m.idempotency_key = idempotency_key) IS TRUE
            AND (entity_id IS NULL OR m.entity_type = entity_type AND m.entity_id = entity_id) IS TRUE
            AND (template IS NULL OR m.template = template
                OR (template, m.template) = {PRERENDERED_NAMES})
            AND (tag IS NULL OR tag = ANY (m.tags)));
    IF selected[1] IS NULL THEN
        RETURN;
    END IF;

    -- Locking comes first, so that no status changes and the statements below see every attempt.
    PERFORM FROM email_messages m WHERE m.id = ANY (selected) AND (m.status <> '{Status.SENT}') IS TRUE
    FOR NO KEY UPDATE;
    -- FAILED emails are included, so that no operator can requeue them.
    stoppable := ARRAY(
        SELECT m.id FROM email_messages m
        WHERE m.id = ANY (selected) AND ({build_guard_sql(CANCEL)} OR m.status = '{Status.FAILED}') IS TRUE);
    sent := ARRAY(SELECT pg_catalog.unnest(selected) EXCEPT SELECT pg_catalog.unnest(stoppable));

    -- An attempt cannot be interrupted. If it fails, the worker or the reaper finds this code and cancels the email.
    UPDATE email_messages m SET error_code = '{APPLICATION_CANCELLING_CODE}', error_message = '{CANCEL_REASON}'
    WHERE sent[1] IS NOT NULL AND m.id = ANY (sent) AND (m.status = '{Status.SENDING}') IS TRUE;

    IF free_sent_keys THEN
        UPDATE email_messages m SET idempotency_key = NULL
        WHERE sent[1] IS NOT NULL AND m.id = ANY (sent) AND (m.idempotency_key IS NOT NULL) IS TRUE;
    ELSIF free_sent_keys IS NULL THEN
        -- Legacy: this guess is frozen, so add no cases. Sent emails keep their keys in a mailing, where no single
        -- email reaches all the recipients, and if they are unscheduled and an entity alone selects them.
        SELECT pg_catalog.count(*) > 0 INTO is_guessed FROM email_messages m
        WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL) IS TRUE
            AND (m.status NOT IN ('{Status.PENDING}', '{Status.FAILED}') OR {_MAY_HAVE_ARRIVED_SQL});
        mailings := ARRAY(
            SELECT m.template
            FROM email_messages m, pg_catalog.array_cat(m."to", pg_catalog.array_cat(m.cc, m.bcc)) recipients,
                pg_catalog.unnest(recipients) recipient
            WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL) IS TRUE
            GROUP BY m.template
            HAVING pg_catalog.count(DISTINCT recipient) > pg_catalog.max(pg_catalog.cardinality(recipients)));
        UPDATE email_messages m SET idempotency_key = NULL
        WHERE sent[1] IS NOT NULL AND m.id = ANY (sent)
            AND (m.idempotency_key IS NOT NULL AND m.template <> ALL (mailings)
                AND (pg_catalog.num_nonnulls(id, idempotency_key, template) > 0 OR m.send_at IS NOT NULL)) IS TRUE;
        IF is_guessed THEN
            RAISE WARNING 'An email with an idempotency key was too late to cancel. '
                'Call {V2_FUNCTION_NAME} with free_sent_keys => true to free such keys, or false to keep them';
        END IF;
    END IF;
    PERFORM set_config('{GUESSED_SETTING}', is_guessed::text, true);

    -- The content is removed. An email that had already failed keeps its error after the new reason.
    UPDATE email_messages m
    SET {build_set_clause(CANCEL, at="coalesce(m.failed_at, now())")},
        error_code = '{APPLICATION_CANCEL_CODE}',
        error_message = CASE WHEN m.status = '{Status.PENDING}' THEN '{CANCEL_REASON}'
            WHEN m.error_code = '{APPLICATION_CANCEL_CODE}' THEN m.error_message
            ELSE {_REASON_WITH_ERROR_SQL} END,
        {_REMOVE_CONTENT_SQL},
        idempotency_key = CASE WHEN free_sent_keys IS FALSE AND {_MAY_HAVE_ARRIVED_SQL}
            THEN m.idempotency_key END
    WHERE stoppable[1] IS NOT NULL AND m.id = ANY (stoppable);

    -- Adding zero keeps the planner from reading the whole index on created_at to avoid a sort.
    RETURN QUERY
        SELECT m.id, m.error_code IS NOT DISTINCT FROM '{APPLICATION_CANCEL_CODE}' AND NOT {_MAY_HAVE_ARRIVED_SQL}
        FROM email_messages m WHERE m.id = ANY (selected) ORDER BY m.created_at + interval '0', m.id;
END $function$"""

# A user's GRANT or REVOKE names the function with or without its argument types, so it can gain neither an argument nor
# an overload. This wrapper passes free_sent_keys in a setting. It runs as its caller, so those statements apply to it.
_CREATE_V2_FUNCTION_SQL: Final = f"""\
CREATE OR REPLACE FUNCTION {V2_FUNCTION_NAME}(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL,
    free_sent_keys boolean DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM set_config('{_FREE_SENT_KEYS_SETTING}', coalesce(free_sent_keys::text, ''), true);
    RETURN QUERY SELECT * FROM {FUNCTION_NAME}(id, idempotency_key, entity_type, entity_id, template, tag);
    PERFORM set_config('{_FREE_SENT_KEYS_SETTING}', '', true);
END $function$"""

CANCEL_FUNCTIONS: Final = {FUNCTION_NAME: CREATE_FUNCTION_SQL, V2_FUNCTION_NAME: _CREATE_V2_FUNCTION_SQL}
"""Maps the name of each function to the statement that creates it."""

# Default privileges may have granted the function to any role, which is harmless only while it runs as its caller. So
# the first run revokes every grant. Later runs keep those of other role prefixes, and those made by hand.
_GRANT_FUNCTION_SQL: Final = f"""\
-- Applications cancel emails through this function, because their roles cannot update the table.
DECLARE
    place regnamespace := (SELECT relnamespace FROM pg_class WHERE oid = 'email_messages'::regclass);
    target regprocedure := to_regprocedure(place || '.{FUNCTION_SIGNATURE}');
    wrapper regprocedure := to_regprocedure(
        place || '.{V2_FUNCTION_SIGNATURE}');
    holder regrole;
BEGIN
    IF target IS NOT NULL THEN
        FOR holder IN SELECT grantee FROM pg_proc, aclexplode(proacl)
            WHERE oid = target AND NOT prosecdef AND grantee NOT IN (0, proowner)
        LOOP
            EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', target, holder);
        END LOOP;
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', target);
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO {{roles}}', target);
        EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER SET search_path = pg_catalog, %s, pg_temp', target, place);
    END IF;
    -- The wrapper runs as its caller, who still needs the privilege on the function above.
    IF wrapper IS NOT NULL THEN
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO PUBLIC', wrapper);
        EXECUTE format('ALTER FUNCTION %s SET search_path = pg_catalog, %s, pg_temp', wrapper, place);
    END IF;
END;"""


def build_grant_function_sql(roles: Sequence[str]) -> str:
    """Return PL/pgSQL that makes the function run with its owner's privileges, and lets only ``roles`` call it."""
    return _GRANT_FUNCTION_SQL.format(roles=", ".join(roles))
