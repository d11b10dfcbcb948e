-- Moves the outbox's tables and functions to the schema outbox_mail. Indexes and sequences follow their tables.
DO $$
DECLARE
    source regnamespace := 'public';
    names text[] := ARRAY[
        'email_attempts', 'email_feedback', 'email_files_to_remove', 'email_messages', 'email_messages_archive',
        'email_outbox_files', 'email_search', 'email_search_progress', 'email_sent_template_files',
        'email_sent_templates', 'email_subscriptions', 'email_suppressions',
        'email_template_activations', 'email_template_files',
        'email_template_retention', 'email_template_versions', 'outbox_account_errors', 'outbox_alembic_version',
        'outbox_cancel_emails', 'outbox_cancel_emails_v2', 'outbox_cancel_emails_v3', 'outbox_change_remote_ids',
        'outbox_emails_without_secrets', 'outbox_event_attempts', 'outbox_event_deliveries',
        'outbox_event_deliveries_archive', 'outbox_event_entities', 'outbox_event_error_details',
        'outbox_event_holds', 'outbox_event_remote_ids', 'outbox_event_routes', 'outbox_events', 'outbox_holds',
        'outbox_inbox', 'outbox_journal', 'outbox_journal_guard', 'outbox_minutes', 'outbox_oauth_tokens',
        'outbox_processes', 'outbox_provider_records', 'outbox_refuse_plain_id', 'outbox_relay_state',
        'outbox_sync_capture', 'outbox_sync_changes', 'outbox_sync_notes', 'outbox_turns'
    ];
    statement text;
BEGIN
    SET LOCAL lock_timeout = '5s';
    IF to_regclass(source || '.outbox_turns') IS NULL THEN
        RAISE 'The schema % has no outbox', source;
    END IF;
    IF to_regnamespace('outbox_mail') IS NULL THEN
        CREATE SCHEMA outbox_mail;
    END IF;
    FOR statement IN
        SELECT format('ALTER TABLE %s.%I SET SCHEMA outbox_mail', source, relname)
            FROM pg_class WHERE relnamespace = source AND relname = ANY (names)
        UNION ALL SELECT format('ALTER FUNCTION %s SET SCHEMA outbox_mail', oid::regprocedure)
            FROM pg_proc WHERE pronamespace = source AND proname = ANY (names)
        -- Default privileges for the whole database also apply to a new schema.
        UNION ALL SELECT format('REVOKE ALL ON SCHEMA outbox_mail FROM %s',
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_namespace, aclexplode(nspacl) WHERE nspname = 'outbox_mail' AND grantee <> nspowner
    LOOP
        EXECUTE statement;
    END LOOP;
    -- Until its path has changed, the function would fail every write to a table that a Sync watches.
    ALTER FUNCTION outbox_mail.outbox_sync_capture() SET search_path = pg_catalog, outbox_mail, pg_temp;
END $$;
