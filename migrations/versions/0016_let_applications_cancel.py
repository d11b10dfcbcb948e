"""Add the function with which applications cancel their emails

Revision: 0016, after 0015
"""

from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None

FUNCTION = """\
CREATE OR REPLACE FUNCTION outbox_cancel_emails(
    id uuid DEFAULT NULL, idempotency_key text DEFAULT NULL, entity_type text DEFAULT NULL,
    entity_id text DEFAULT NULL, template text DEFAULT NULL, tag text DEFAULT NULL)
RETURNS TABLE (message_id uuid, cancelled boolean) LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $function$
#variable_conflict use_variable
DECLARE
    lock_count int := coalesce(nullif(current_setting('outbox_mail.cancel_locks', true), ''), '0');
    selected uuid[];
    mailings text[];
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
            7035617));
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
    selected := ARRAY(
        SELECT m.id FROM email_messages m
        WHERE m.id = ANY (selected) AND m.error_code IS DISTINCT FROM 'cancelled_by_application'
            AND (idempotency_key IS NULL OR m.idempotency_key = idempotency_key) IS TRUE
            AND (entity_id IS NULL OR m.entity_type = entity_type AND m.entity_id = entity_id) IS TRUE
            AND (template IS NULL OR m.template = template
                OR (template, m.template) = ('outbox_mail/ready_made', 'outbox_mail/ready_made_readable'))
            AND (tag IS NULL OR tag = ANY (m.tags)));

    -- In a mailing, no single email reaches all the recipients.
    mailings := ARRAY(
        SELECT m.template
        FROM email_messages m, pg_catalog.array_cat(m."to", pg_catalog.array_cat(m.cc, m.bcc)) recipients,
            pg_catalog.unnest(recipients) recipient
        WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL) IS TRUE
        GROUP BY m.template
        HAVING pg_catalog.count(DISTINCT recipient) > pg_catalog.max(pg_catalog.cardinality(recipients)));

    -- FAILED emails are included, so that no operator can requeue them. Only a template knows which parameters are
    -- secret, so all are removed. Workers of every release fail an email whose secret is null, instead of sending it.
    UPDATE email_messages m
    SET status = 'FAILED', locked_at = NULL, sent_at = NULL, failed_at = coalesce(m.failed_at, now()), hold_id = NULL,
        error_code = 'cancelled_by_application', error_message = 'cancelled by the application',
        idempotency_key = NULL, parameters = '{"$secrets": {"content": null}}', parameter_types = NULL
    WHERE m.id = ANY (selected) AND (m.status IN ('PENDING') OR m.status = 'FAILED') IS TRUE;

    -- A replacement must be sent even if the cancellation was too late. The keys of a mailing must keep preventing
    -- duplicates, and so must those of the unscheduled emails, such as a receipt, that an entity alone selects.
    UPDATE email_messages m SET idempotency_key = NULL
    WHERE m.id = ANY (selected) AND (m.idempotency_key IS NOT NULL AND m.template <> ALL (mailings)
        AND (pg_catalog.num_nonnulls(id, idempotency_key, template) > 0 OR m.send_at IS NOT NULL)) IS TRUE;

    -- Adding zero keeps the planner from reading the whole index on created_at to avoid a sort.
    RETURN QUERY
        SELECT m.id, m.error_code IS NOT DISTINCT FROM 'cancelled_by_application'
            AND (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS NOT TRUE
            AND NOT EXISTS (
                SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0)
        FROM email_messages m WHERE m.id = ANY (selected) ORDER BY m.created_at + interval '0', m.id;
END $function$"""


def upgrade() -> None:
    """Apply the migration. It locks no table, and workers written for revision 0014 keep running."""
    op.execute(FUNCTION)


def downgrade() -> None:
    """Revert the migration."""
    op.execute("DROP FUNCTION outbox_cancel_emails")
