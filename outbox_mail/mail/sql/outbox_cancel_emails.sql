-- outbox_cancel_emails_v2 without free_sent_keys. It runs as its caller. A change to it needs a migration.
CREATE OR REPLACE FUNCTION outbox_cancel_emails(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    RETURN QUERY SELECT * FROM outbox_cancel_emails_v2(
        id, idempotency_key, entity_type, entity_id, template, tag, false);
END $function$;
