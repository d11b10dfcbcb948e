-- Drops every table and function of outbox-mail. Follow "Uninstall" in docs/how-to/install.md first.
BEGIN;
SET LOCAL search_path = outbox_mail;
SET LOCAL lock_timeout = '5s';
LOCK TABLE email_messages, outbox_events, outbox_event_deliveries;
DO $$
BEGIN
    IF EXISTS (SELECT FROM email_messages WHERE status NOT IN ('SENT', 'FAILED'))
        OR EXISTS (SELECT FROM outbox_event_deliveries WHERE status NOT IN ('SENT', 'FAILED'))
        OR EXISTS (SELECT FROM outbox_events WHERE routed_at IS NULL) THEN
        RAISE 'The outbox still has undelivered email or events';
    END IF;
END $$;
DROP TABLE
    email_attempts, email_feedback, email_files_to_remove, email_messages, email_messages_archive, email_search,
    email_search_progress, email_sent_template_files, email_sent_templates, email_subscriptions, email_suppressions,
    email_template_activations, email_template_files, email_template_retention, email_template_versions,
    outbox_alembic_version, outbox_event_attempts, outbox_event_deliveries, outbox_event_deliveries_archive,
    outbox_event_entities, outbox_event_holds, outbox_event_remote_ids, outbox_event_routes, outbox_events,
    outbox_holds, outbox_inbox, outbox_journal, outbox_minutes, outbox_oauth_tokens, outbox_processes,
    outbox_provider_records, outbox_relay_state, outbox_sync_changes, outbox_turns;
DROP TABLE IF EXISTS email_outbox_files;
DROP FUNCTION IF EXISTS outbox_cancel_emails, outbox_cancel_emails_v2, outbox_cancel_emails_v3, outbox_journal_guard(),
    outbox_emails_without_secrets(uuid[]), outbox_event_error_details(uuid[]), outbox_account_errors,
    outbox_change_remote_ids, outbox_refuse_plain_id, outbox_sync_capture, outbox_sync_notes;
DROP SCHEMA IF EXISTS outbox_mail;
COMMIT;
