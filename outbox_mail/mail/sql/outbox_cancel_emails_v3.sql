-- This wrapper adds the account and the tags, which can select emails by themselves. It passes them in settings, for
-- the reason given in outbox_cancel_emails_v2.sql. It builds own names as outbox/own_names.py does.
-- A change to it needs a migration.
CREATE OR REPLACE FUNCTION outbox_cancel_emails_v3(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tags text[] DEFAULT NULL,
    free_sent_keys boolean DEFAULT NULL, account text DEFAULT NULL, own_names boolean DEFAULT true)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql AS $function$
BEGIN
    IF account = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'account must not be empty';
    END IF;
    IF own_names AND account IS NOT NULL THEN
        idempotency_key := account || chr(31) || idempotency_key;
        entity_id := account || chr(31) || entity_id;
    END IF;
    PERFORM set_config('outbox_mail.cancel_tags', coalesce(tags::text, ''), true);
    PERFORM set_config('outbox_mail.cancel_account', coalesce(account, ''), true);
    RETURN QUERY SELECT * FROM outbox_cancel_emails_v2(
        id, idempotency_key, entity_type, entity_id, template, NULL, free_sent_keys);
    PERFORM set_config('outbox_mail.cancel_tags', '', true);
    PERFORM set_config('outbox_mail.cancel_account', '', true);
END $function$;
