"""Names and bounds that producers, relay and workers must agree on, and that none of them may own."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Priority(IntEnum):
    """How urgent a message is. Lower numbers are published and delivered first; each has a queue of its own."""

    HIGH = 1
    """A person is waiting for it: codes, password resets."""
    NORMAL = 2
    BULK = 3
    """May wait behind everything else: reports, newsletters."""


MAX_RECIPIENTS: Final = 500
MAX_ATTACHMENTS: Final = 50
MAX_ATTACHMENT_BYTES: Final = 10_000_000
MAX_MAIL_BYTES: Final = 25_000_000
"""Of all attachments of a mail together. Both sizes are what the service takes unless its settings say otherwise."""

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
FILL_SEARCH_SECONDS: Final = 60.0
"""Between two of its runs."""

DOORBELL_CHANNEL: Final = "outbox_mail_doorbell"
"""The NOTIFY channel that wakes a sleeping relay."""

WAITS_FOR_BROKER: Final = "waiting for the broker"
"""What relay and workers report to be doing while Redis takes no tasks, for doctor and status to know."""

SHARES_BROKER: Final = "shares_broker"
"""Among a relay's details: another installation uses its Redis database."""

BROKER_MARK_KEY: Final = "outbox_mail:broker_mark"
"""The Redis key whose loss shows that the broker lost its contents."""

SEEN_MARK: Final = "broker_mark"
"""Among the details of workers and beat: what they find under that key in their Redis database."""

VERSION_TABLE: Final = "outbox_alembic_version"
"""Which migrations are run. Alembic's own name for it, ``alembic_version``, is left to the application."""

TURN_SEQUENCE: Final = "outbox_turns_seq_seq"
"""The database sequence that gives ``ordering_seq``."""

PLANNER: Final = "file of destinations"
"""Who holds a destination for the windows of that file; the others are planned by people."""

ENDED_BY_PEOPLE: Final = ("cancelled", "discarded", "skipped")
"""Codes of FAILED messages that are nobody's fault: somebody wanted it so."""

PRODUCERS_FAULT: Final = "^(parameter|attachment|schema_version|invalid|no_recipient|too_many)_?"
"""A regular expression for the codes by which an application asked for mail in a wrong way."""

LATELY_MINUTES: Final = 15
"""What is so old is not just now, for status, doctor and the alerts."""

COUNTED_UP_TO: Final = 100_000
"""Nobody counts more rows of a kind than this to tell a person or a scrape how things stand."""

TURN_HOLD: Final = 0
"""The ``hold_id`` under which the relay parks a due row until the earlier ones of its ordering key are finished.

Rows of ``outbox_holds`` are numbered from 1.
"""
