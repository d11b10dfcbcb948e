-- A user's GRANT or REVOKE names outbox_cancel_emails with or without its argument types, so that function can gain
-- neither an argument nor an overload. This wrapper passes free_sent_keys in a setting. It runs as its caller, so those
-- statements apply to it. A change to it needs a migration.
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v2(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL,
    free_sent_keys boolean DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM set_config('outbox_mail.cancel_free_sent_keys', coalesce(free_sent_keys::text, ''), true);
    RETURN QUERY SELECT * FROM outbox_cancel_emails(id, idempotency_key, entity_type, entity_id, template, tag);
    PERFORM set_config('outbox_mail.cancel_free_sent_keys', '', true);
END $function$;
