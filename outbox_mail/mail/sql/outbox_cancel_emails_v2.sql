-- A shorter form of outbox_cancel_emails_v3, whose tag only narrows the selection. It runs as its caller, who needs the
-- privilege on that function. A change to it needs a migration.
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v2(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL,
    free_sent_keys boolean DEFAULT false)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    IF id IS NULL AND idempotency_key IS NULL AND entity_id IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'Pass id, idempotency_key, or entity_type and entity_id';
    END IF;
    RETURN QUERY SELECT * FROM outbox_cancel_emails_v3(
        id, idempotency_key, entity_type, entity_id, template,
        CASE WHEN tag IS NOT NULL THEN ARRAY[tag] END, free_sent_keys, NULL::text, true);
END $function$;
