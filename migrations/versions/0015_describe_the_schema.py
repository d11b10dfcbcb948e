"""Describe the tables and columns in their comments

Revision: 0015, after 0014
"""

from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None

TABLE_COMMENTS = {
    "email_messages": "The email outbox, with one row for each email",
    "email_attempts": "The failed attempts of the messages in email_messages",
    "email_messages_archive": "Finished messages that retention moved from email_messages, which describes the columns",
    "outbox_holds": "Pauses, maintenance windows, open circuit breakers and throttles that delay messages",
    "outbox_journal": "The audit log of operators' actions. Rows are never deleted",
    "outbox_provider_records": "The recent results of each provider and destination, for the failure policy",
    "outbox_minutes": "Delivery statistics for each minute and provider",
    "outbox_processes": "The last heartbeat of each relay, worker and beat",
    "outbox_relay_state": "A single row of state that all relays share",
    "outbox_turns": "Always empty. Its identity column provides the sequence for ordering_seq",
    "outbox_oauth_tokens": "The encrypted OAuth tokens of email providers and event destinations",
    "email_search": "The search index for live and archived emails",
    "email_search_progress": "A single row that tracks the progress of indexing for email_search",
    "email_files_to_remove": "Attachment files that await deletion because their message was deleted",
    "email_template_versions": "Immutable versions of the templates that are stored in the database",
    "email_template_files": "The files of each version in email_template_versions",
    "email_template_activations": "The history of activations. The newest row for a template names its active version",
    "email_sent_templates": "Snapshots of the templates that sent emails were rendered from",
    "email_template_retention": "The progress of retention for templates with their own retention period",
    "email_sent_template_files": "The files of template snapshots, deduplicated across versions",
    "email_feedback": "Delivery notifications, such as bounces, with one row for each recipient",
    "email_suppressions": "The addresses that receive no email while suppression is turned on",
    "outbox_events": "The events that the application has emitted",
    "outbox_event_entities": "The number of each entity's latest event",
    "outbox_event_routes": "Each version of a destination's routing settings, without URLs or secrets",
    "outbox_event_remote_ids": "Each destination's own id for an entity. Retention never deletes these rows",
    "outbox_event_deliveries": "The event outbox, with one row for each event and destination",
    "outbox_event_attempts": "The failed attempts of the messages in outbox_event_deliveries",
    "outbox_event_deliveries_archive": (
        "Finished messages that retention moved from outbox_event_deliveries, which describes the columns"
    ),
    "outbox_event_holds": "Pauses, maintenance windows, open circuit breakers and throttles that delay messages",
}

MESSAGE_COMMENTS = {
    "id": "The message's id, normally a UUIDv7. It is also the idempotency token that providers receive",
    "status": "PENDING, SENDING, SENT or FAILED",
    "priority": "1 for high, 2 for normal or 3 for bulk",
    "created_at": "When the message was created",
    "send_at": "The earliest send time that the application requested",
    "due_at": "The earliest time at which a worker may claim the message: first send_at, then the next retry",
    "expires_at": "The message is not sent after this time",
    "published_at": "When the id was last published to the broker; NULL if the relay has yet to publish it",
    "locked_at": "When a worker claimed the message; NULL unless it is SENDING",
    "sent_at": "When the provider or destination accepted the message; NULL unless it is SENT",
    "failed_at": "When the message failed; NULL unless it is FAILED",
    "claims": "The number of claims so far. A worker's updates must match it, which fences off earlier claims",
    "reap_count": "The number of expired leases since the message was created or requeued",
    "attempt_count": "The number of failed attempts since the message was created or requeued",
    "at_most_once": "Whether the last claim ruled out a retry after an unknown outcome",
    "error_code": "The code of the last failure",
    "error_message": "A description of the last failure",
    "hold_id": "The hold that delays the message; 0 if it waits for an earlier message; NULL if nothing delays it",
    "ordering_key": "Messages with the same key are sent one at a time, in order",
    "ordering_seq": "The message's position among those with the same ordering key",
    "idempotency_key": "A key that deduplicates requests until the row is deleted",
    "entity_type": "The type of the related business entity, such as order",
    "entity_id": "The id of the related business entity",
    "tags": "Labels for routing, pausing and searching",
    "staging": "The staging rules that were in effect at the last claim; NULL in production",
    "trace_context": "The application's W3C trace context",
    "provider": "The provider or destination that last accepted or rejected the message",
    "bound_until": "Until this time, retries use the same provider, because only it can deduplicate them",
    "provider_message_id": "The id that the provider assigned to the message",
    "outcomes": "The result for each recipient; NULL if all were accepted together",
    "failure_history": "The message's failures at each provider, for the failure policy",
    "refund_claim": "Unused, and always NULL",
}
ATTEMPT_COMMENTS = {
    "claim": "The number of the claim that made the attempt",
    "error_class": "The kind of failure, such as transient or permanent",
}
HOLD_COMMENTS = {
    "value": "The name that the scope must match; empty if the scope is all",
    "held_by": "The operator or component that created the hold",
    "starts_at": "When a scheduled hold starts; NULL if it started when it was created",
    "until": "When the hold ends; NULL if it has no planned end",
    "kind": "pause (by an operator), breaker (an open circuit breaker), pace (a throttle) or maintenance",
    "error_class": "The class of the provider's last failure",
    "error_code": "The code of the provider's last failure",
    "probe_seconds": ("The interval between probes, which are messages that test whether the provider has recovered"),
    "probe_at": "When the next probe may start",
    "probe_id": "The message that is the current probe, and is exempt from the hold",
    "rows_per_second": "The rate of a throttle. Only relays of version 0.2 read it",
    "freed_at": "When the relay finished processing an ended pause or window, or when a throttle was recorded",
    "repeats": "The schedule of a recurring hold, such as Sun 22:00-23:00 Europe/Istanbul",
    "noted_id": "The audit log entry for the end of the hold, or for the opening of a circuit breaker",
    "early_probe_at": "When an untried message may next test a circuit breaker that opened on indirect evidence",
}
COLUMN_COMMENTS = {
    "email_messages": {
        **MESSAGE_COMMENTS,
        "to": "The To recipients, each as Name <local@domain>",
        "cc": "The Cc recipients",
        "bcc": "The Bcc recipients, which appear only in the SMTP envelope",
        "template": "The name of the template",
        "parameters": "The template's parameters. Sensitive ones may be encrypted, and are removed after sending",
        "schema_version": "The schema version of the parameters",
        "attachments": "References to the attached files, without their content",
        "locale": "The recipient's language tag",
        "sender": "The From address; NULL to use the template's or the default one",
        "reply_to": "The Reply-To addresses",
        "headers": "Additional headers",
        "template_version": "The snapshot in email_sent_templates that rendered the email; NULL if none was recorded",
        "parameter_types": (
            "The Python types and key order that the parameters lose as JSONB; NULL if they lose nothing"
        ),
    },
    "email_attempts": ATTEMPT_COMMENTS,
    "outbox_holds": {
        **HOLD_COMMENTS,
        "scope": "What the hold applies to: all messages, or those with one template, provider, tag or other value",
    },
    "outbox_journal": {
        "noted_at": "When the entry was written",
        "action": "The action, such as pause, resume or requeue",
        "done_by": "The operator's name, or outbox-mail for an automatic action",
        "about": "The action's target or filter",
        "messages": "The number of affected messages; NULL if the action does not apply to messages",
    },
    "outbox_provider_records": {
        "failed_at": "The time of the latest failure; NULL if a success followed it",
        "state": "The failure policy's internal state",
    },
    "outbox_minutes": {
        "at": "The start of the minute",
        "provider": "The provider or destination; empty if none was called",
        "sent": "The number of messages that became SENT",
        "failed": "The number of messages that became FAILED, except cancelled ones",
        "retried": "The number of failed attempts that will be retried",
        "waited_seconds": "The total time that the sent messages waited between becoming due and being claimed",
        "send_seconds": "The total duration of the provider calls for the sent messages",
    },
    "outbox_processes": {
        "name": "The process's name, as kind@host:pid",
        "kind": "The kind of process: relay, worker or beat",
        "doing": "The process's current activity",
        "progress_at": "The time of the last heartbeat",
        "details": "Facts that the process reports, such as its queues",
    },
    "outbox_relay_state": {
        "asleep": "Whether the relays are idle, so that producers must send NOTIFY",
        "broker_mark": "A random value that is also stored in Redis, to detect that Redis has lost its data",
    },
    "outbox_oauth_tokens": {
        "id": "A hash of the encryption key",
        "ciphertext": "The encrypted token; NULL until one has been issued",
        "claims": "The number of leases taken to request a token",
        "saved_claim": "The number of the lease that wrote the ciphertext",
        "locked_until": "When the current lease ends",
        "expires_at": "When the row may be deleted; NULL if it holds a rotated refresh token",
    },
    "email_search": {
        "created_at": "When the message was created",
        "words": "The search terms, such as addresses, names, the template and words of the subject",
        "sent_at": "When the message was sent; NULL if it had not been sent when it was indexed",
    },
    "email_search_progress": {
        "newest_until": "Messages that were created up to this time have been indexed",
        "passed_id": "The last message that the current full scan reached; NULL if no scan is running",
        "complete_at": "When the last full scan ended; NULL if none has",
    },
    "email_files_to_remove": {
        "error_code": "The reason why the file was not deleted",
    },
    "email_template_versions": {
        "name": "The name of a template, or of a folder of layouts",
        "content_hash": "The SHA-256 hash of the files' paths and contents",
    },
    "email_template_files": {
        "path": "The path relative to the template's folder",
    },
    "email_sent_templates": {
        "version": "An id derived from a hash of the other columns, except used_at",
        "made_by": "The names and versions of the libraries that rendered the template",
        "files": "Maps the path of each file to its content_hash in email_sent_template_files",
        "used_at": "Roughly when a worker last used the snapshot",
    },
    "email_template_retention": {
        "place": "The rows that are scanned: SENT, FAILED, archive or feedback",
        "passed_at": "For SENT and FAILED, the time up to which messages were scanned; otherwise, the last run",
        "passed_id": "The last row scanned in the archive or the feedback, which are read in order of id",
    },
    "email_sent_template_files": {
        "content_hash": "The SHA-256 hash of the content",
    },
    "email_feedback": {
        "event_key": "The provider's id for the notification, or a hash of the notification",
        "message_id": "The email's id; NULL if the email was not identified when the notification arrived",
        "recipient": "The address in lowercase, with an ASCII domain; empty if the provider reported none",
    },
    "email_suppressions": {
        "address": "The address in lowercase, with an ASCII domain",
        "source": "The provider or operation that added the address",
    },
    "outbox_events": {
        "id": "The event's id, normally a UUIDv7, by which receivers deduplicate it",
        "position": "The order in which events are routed. For one entity, it follows commit order",
        "type": "The event's type, such as order.placed",
        "version": "The schema version of the data",
        "seq": "The event's number within its entity, counted from 1 in commit order",
        "data": "The event's data, exactly as emitted; NULL if it was erased",
        "idempotency_key": "A key that deduplicates requests until the row is deleted",
        "trace_context": "The application's W3C trace context",
        "routed_at": "When the event's deliveries were created; NULL until then",
        "related_entities": "The entities whose earlier events must be delivered first, each as type:id; NULL if none",
    },
    "outbox_event_routes": {
        "fingerprint": "A hash of events, after_failure and maintenance",
        "id": "The order in which the routes were first registered",
        "events": "The patterns of the event types that the destination subscribes to",
        "backfill_cursor": "The last event scanned, as [entity_type, entity_id, seq]; NULL if no backfill is running",
        "retired_at": "When the route was retired; NULL while it is active",
    },
    "outbox_event_remote_ids": {
        "seq": "The number of the event that returned the remote id; 0 if an operator added it",
        "id": "Identifies the row in the erasure log",
        "first_seq": "The number of the first event that returned a remote id; NULL if unknown",
        "assigned_seq": "The number of the event that assigned this remote id; 0 while the id is being renewed",
        "assigned_at": "When this remote id was first stored, or when a migration added this column",
        "url_hash": "A hash of the destination URL that the remote id belongs to; NULL if unknown",
        "stale": "Whether the destination may have given the remote id to another record",
        "revision": "A counter that stops a call in progress from overwriting a later change",
    },
    "outbox_event_deliveries": {
        **MESSAGE_COMMENTS,
        "type": "The event's type",
        "history": "The calls to the destination, expired leases and replays",
        "unsent_claims": "The number of claims that ended without calling the destination; NULL if none did",
        "lease_seconds": "The lease of the latest claim; NULL to use the reaper's setting",
        "has_related_entities": "True if the event has related entities",
        "blocks": "Whether this message blocks later messages with the same ordering key while it is FAILED",
    },
    "outbox_event_attempts": ATTEMPT_COMMENTS,
    "outbox_event_holds": {
        **HOLD_COMMENTS,
        "scope": "What the hold applies to: all messages, or those with one type, provider, tag or other value",
    },
}

# A database that was created from the outbox's metadata may have no inbox.
DESCRIBE_INBOX = """DO $$ BEGIN
    IF to_regclass('outbox_inbox') IS NOT NULL THEN
        COMMENT ON TABLE outbox_inbox
            IS 'The events that each consumer has processed, kept in the receiver''s database';
        COMMENT ON COLUMN outbox_inbox.source IS 'The system that emitted the event';
        COMMENT ON COLUMN outbox_inbox.copies IS 'The number of duplicates received';
    END IF;
END $$"""


def upgrade() -> None:
    """Apply the migration. It changes only comments, and blocks no reads or writes."""
    for table, comment in TABLE_COMMENTS.items():
        op.create_table_comment(table, comment)
    for table, comments in COLUMN_COMMENTS.items():
        for column, comment in comments.items():
            op.alter_column(table, column, comment=comment)
    op.execute(DESCRIBE_INBOX)


def downgrade() -> None:
    """Revert the migration. The column comments stay, because they describe revision 0014 equally well."""
    for table in TABLE_COMMENTS:
        op.drop_table_comment(table)
