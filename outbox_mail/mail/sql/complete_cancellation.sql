-- Cancels an email that outbox_cancel_emails_v3() marked in flight, after the failure of that attempt was recorded.
--
-- An email may have arrived if a recipient was accepted, or if the outcome of an attempt is unknown. It then keeps the
-- attempt's error, and also its idempotency key, so that enqueuing it again sends no second copy. An email whose failure
-- was final keeps its error too. The content is removed, as in outbox_cancel_emails_v3.sql.
--
-- Each OFFSET 0 makes the planner look up the attempts of this email, instead of hashing the attempts of all emails.
-- The last IS TRUE hides the status from the partial indexes, so that the row is found by its primary key.
UPDATE email_messages m
SET
  status = 'FAILED', locked_at = NULL, sent_at = NULL, failed_at = now(), hold_id = NULL,
  error_code = 'cancelled_by_application',
  parameters = '{"$secrets": {"content": null}}', parameter_types = NULL, subject = NULL,
  error_message = CASE
    WHEN m.status = 'FAILED' OR (
      (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
      OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0)
    )
    THEN pg_catalog.left(pg_catalog.concat(
      'cancelled by the application (was ', m.error_code, ': ', m.error_message, ')'), 1000)
    ELSE 'cancelled by the application'
  END,
  idempotency_key = CASE
    WHEN (
      (m.outcomes @? 'lax $.* ? (@.state == "accepted")'::jsonpath) IS TRUE
      OR EXISTS (SELECT FROM email_attempts a WHERE a.message_id = m.id AND a.error_class = 'unknown' OFFSET 0)
    )
    THEN m.idempotency_key
  END
WHERE m.id = %(id)s AND (m.status IN ('PENDING') OR m.status = 'FAILED') IS TRUE;
