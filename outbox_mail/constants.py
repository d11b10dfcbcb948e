"""Names and limits shared by producers, the relay and workers."""

from datetime import time
from enum import IntEnum
from typing import Final

PLACEHOLDER_SENDER: Final = "no-reply@localhost.localdomain"
"""The From address that previews, tests and development show if no sender is configured."""


class Priority(IntEnum):
    """The priority of a message. Lower numbers are delivered first, and each priority has its own Celery queue."""

    HIGH = 1
    """For email that a user is waiting for, such as login codes and password resets."""
    NORMAL = 2
    """The default."""
    BULK = 3
    """For email that can wait, such as reports and newsletters."""


MAX_RECIPIENTS: Final = 500
MAX_SUBJECT_CHARS: Final = 2000
MAX_ATTACHMENTS: Final = 50
MAX_ATTACHMENT_BYTES: Final = 10_000_000
MAX_MAIL_BYTES: Final = 25_000_000
"""The default limit on the total size of an email's attachments."""
PRERENDERED_NAMES: Final = ("outbox_mail/ready_made", "outbox_mail/ready_made_readable")
"""The reserved template names for emails composed by the producer, with and without secrets."""
MAX_HEAD_BYTES: Final = 100_000
"""The maximum size of the headers in the content of a prerendered email."""

NO_FUNCTION: Final = "none"
"""The value that turns off the function for accounts' settings, as opposed to leaving it out."""

OPTIONAL_FOLDER_PREFIX: Final = "optional:"
"""Marks a template folder that is treated as empty if it does not exist."""

QUEUES: Final = {
    Priority.HIGH: "mail.high",
    Priority.NORMAL: "mail.normal",
    Priority.BULK: "mail.bulk",
}
EVENT_QUEUES: Final = {
    Priority.HIGH: "events.high",
    Priority.NORMAL: "events.normal",
    Priority.BULK: "events.bulk",
}
UPKEEP_QUEUE: Final = "outbox.upkeep"

DELIVER_TASK: Final = "outbox_mail.deliver"
DELIVER_EVENTS_TASK: Final = "outbox_mail.deliver_events"
REAP_TASK: Final = "outbox_mail.reap"
RETAIN_TASK: Final = "outbox_mail.retain"
SWEEP_TASK: Final = "outbox_mail.sweep"
FILL_SEARCH_TASK: Final = "outbox_mail.fill_search"
REAP_SECONDS: Final = 15
RETAIN_SECONDS: Final = 3600
"""The default intervals of the reaper and of retention."""
PERIODIC_EXPIRY_SECONDS: Final = 3600
"""The time after which a missed periodic job is dropped, because the next run catches up.

The clocks of beat and a worker may differ by minutes, so a job that expired after just its interval might never run.
"""
SWEEP_AT: Final = time(3, 17)
"""The time of day (UTC) at which unreferenced attachment files are deleted.

A fixed time is used because a 24-hour timer would start again whenever the process restarts.
"""
FILL_SEARCH_SECONDS: Final = 60.0
"""The interval between runs of the search indexing task."""

NOTIFY_CHANNEL: Final = "outbox_mail_doorbell"
"""The NOTIFY channel that wakes a sleeping relay."""

WAITS_FOR_BROKER: Final = "waiting for the broker"
"""The activity text that relays and workers put in their heartbeats while Redis is unavailable."""

SHARES_BROKER: Final = "shares_broker"
"""The heartbeat field that a relay sets if another installation is using the same Redis database."""

FOREIGN_BROKER: Final = "foreign_broker"
"""The heartbeat field that a worker sets while it takes no tasks, because its Redis database serves another outbox."""

DATABASE_HEADER: Final = "outbox_database"
"""The task header that identifies the database whose ids the task carries."""

DEDICATED_WORKER: Final = "dedicated"
"""The heartbeat field that says whether a process uses outbox-mail's own Celery app instead of the application's."""

UNACKED_KEY: Final = "outbox.upkeep.unacked"
"""The Redis key of the dedicated workers' unacknowledged tasks. A worker's ACL allows it through ``outbox.upkeep*``."""

BROKER_MARK_KEY: Final = "outbox_mail:broker_mark"
"""The Redis key that the relay sets to detect data loss. If the key disappears, Redis has lost its data."""

SEEN_MARK: Final = "broker_mark"
"""The heartbeat field in which a process reports the marker that its Redis database has."""

MISSING_MARK: Final = "missing_broker_mark"
"""The heartbeat field in which a worker or Celery beat names the relays' marker that its Redis database lacks."""

VERSION_TABLE: Final = "outbox_alembic_version"
"""The Alembic version table of the outbox. It is separate from the application's own ``alembic_version`` table."""

ORDERING_SEQUENCE: Final = "outbox_turns_seq_seq"
"""The database sequence that generates ``ordering_seq``."""

CHECKSUM_KEY: Final = "checksum"
"""The key in an audit log entry for the checksum of a paused tag or ordering key that the log does not keep."""

HELD_BY_DESTINATIONS_FILE: Final = "file of destinations"
"""The ``held_by`` column value for maintenance windows defined in the destinations file."""

OPERATOR_ACTION_CODES: Final = ("cancelled", "discarded", "skipped")
"""The error codes given to messages that an operator cancelled, discarded or skipped."""

APPLICATION_CANCEL_CODE: Final = "cancelled_by_application"
"""The error code of an email that the application has cancelled. It cannot be requeued."""

OPERATOR_CANCELLING_CODE: Final = "cancelling"
"""The error code of a SENDING message that an operator has cancelled, and that will not be retried."""

APPLICATION_CANCELLING_CODE: Final = "cancelling_by_application"
"""The error code of a SENDING email that the application has cancelled, and that will not be retried."""

REPLACED_CODE: Final = "replaced"
"""The error code of an event delivery that a later event has replaced. It cannot be requeued."""

REPLACED_AFTER_SKIP: Final = " after it was skipped"
"""The end of a replaced delivery's error if an operator had skipped it. A sync must still see that decision."""

POSTPONED_CODE: Final = "event_postponed"
"""The error code of an event delivery whose function raised ``PostponeEvent``."""

UNSUBSCRIBED_CODE: Final = "unsubscribed"
"""The error code of an email whose recipient has unsubscribed from its category."""

SAMPLE_UNSUBSCRIBE_URL: Final = "https://example.invalid/unsubscribe"
"""Stands for the link in previews and checks. With the real one, support staff could change a person's choice."""

DISMISSED_CODES: Final = (*OPERATOR_ACTION_CODES, APPLICATION_CANCEL_CODE, REPLACED_CODE, UNSUBSCRIBED_CODE)
"""The error codes of FAILED messages that were stopped on purpose, and so are not failures."""

REFUSED_RECIPIENT_CODES: Final = ("recipients_refused", "suppressed")
"""The error codes of an email that failed because of its addresses, which a requeue does not change."""

PARTLY_SENT_CODE: Final = "some_recipients_refused"
"""The error code of a SENT email that the provider did not accept for all of its recipients."""

PRODUCER_ERROR_PATTERN: Final = "^(parameter|attachment|schema_version|invalid|no_recipient|too_many)_?"
"""A regular expression matching the error codes caused by an invalid request from the application."""

TEMPLATE_ERROR_PATTERN: Final = "^template_|^empty_content$"
"""A regular expression matching the error codes caused by a missing or broken template."""

RECENT_MINUTES: Final = 15
"""The time window, in minutes, for the recent statistics in ``status``, ``doctor`` and the alerts."""

MAX_COUNTED_ROWS: Final = 100_000
"""The maximum number of rows counted for a status display or metrics scrape."""

ERASED_ADDRESS_SUFFIX: Final = "@erased.invalid"
"""The end of the placeholder for an erased address. In Bcc, it marks a removed recipient and receives no email."""

ORDERING_HOLD_ID: Final = 0
"""The special ``hold_id`` of a message that is waiting for earlier messages with the same ordering key.

It cannot be confused with an id in ``outbox_holds``, because those start at 1.
"""

OUTBOX_ID_HEADER: Final = "X-Outbox-Message-ID"
"""The header that holds the generated Message-ID of an email whose ``headers`` replace it."""
