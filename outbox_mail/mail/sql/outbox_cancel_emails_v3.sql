-- Cancels emails in the application's transaction. A change to the function, even to its comments, needs a migration.
--
-- The function may run as its owner, and other roles may be able to create objects in its schema. So every call whose
-- arguments do not match a built-in signature exactly names pg_catalog, and a closer match cannot replace it.
--
-- A session keeps its plans while the table grows, so sequential scans are off. IS TRUE hides a condition from indexes.
-- An empty array would let the planner read the whole of any partial index, so each array is tested first.
--
-- An email may have arrived if a recipient was accepted, or if the outcome of an attempt is unknown. Each OFFSET 0 makes
-- the planner look up the attempts of that one email, instead of hashing the attempts of all emails.
--
-- The searches by recipient repeat the expressions of address_index.py and recipient_index.py, in order to use the indexes.
--
-- Only a template knows which parameters are secret, so all are removed. Workers of every release fail an email whose
-- secret is null, instead of sending it.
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
END $function$;
