"""Every metric that counts what happened: its name, kind, labels and meaning. The reference is checked against it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

_SHORT_SECONDS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_LONG_SECONDS: Final = (0.01, 0.05, 0.1, 0.5, 1, 5, 15, 30, 60, 120, 300, 600, 1800, 3600, 21600)


class Kind(StrEnum):
    """What Prometheus calls it."""

    COUNTER = "counter"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric; a counter's name has its ``_total``."""

    name: str
    kind: Kind
    meaning: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()
    also_by_provider: bool = False
    """Other channels than mail have the label ``provider``, too: their rows name who is to get them."""

    def of(self, channel: str) -> Metric:
        """The same of another channel's messages. Mail calls their kind a template."""
        if channel == "mail":
            return self
        labels = tuple("kind" if label == "template" else label for label in self.labels)
        labels += ("provider",) if self.also_by_provider else ()
        return replace(self, name=name_of(self.name, channel), labels=labels)


def name_of(name: str, channel: str) -> str:
    """``outbox_events_messages`` is to events what ``outbox_mail_messages`` is to mail."""
    return name.replace("_mail_", f"_{channel}_", 1)


def _counter(name: str, meaning: str, *labels: str) -> Metric:
    return Metric(f"outbox_mail_{name}_total", Kind.COUNTER, meaning, labels)


def _histogram(
    name: str, meaning: str, *labels: str, buckets: tuple[float, ...], also_by_provider: bool = False
) -> Metric:
    return Metric(f"outbox_mail_{name}", Kind.HISTOGRAM, meaning, labels, buckets, also_by_provider)


PUBLISHED: Final = _counter("published", "Ids that the relay handed to the broker.")
REPUBLISHED: Final = _counter("republished", "Ids published again, because their task or countdown got lost.")
PUBLISH_SECONDS: Final = _histogram(
    "publish_seconds", "Duration of a relay's round that published something.", buckets=_SHORT_SECONDS
)
RELAY_LATENCY: Final = _histogram(
    "relay_latency_seconds", "From due to published, of the row published first in a round.", buckets=_LONG_SECONDS
)
PUBLISH_ERRORS: Final = _counter("publish_errors", "Rounds in which the broker could not be reached; no row changed.")
BROKER_LOST: Final = _counter("broker_lost", "Times that the relay found the broker without its contents.")
BROKER_FREED: Final = _counter("broker_freed", "Messages published again because the broker lost its contents.")
DATABASE_ERRORS: Final = _counter("database_errors", "Times that a process could not use the database.", "process")
CLAIMED: Final = _counter("claimed", "Claims that won their row.", "template")
CLAIM_WAIT: Final = _histogram("claim_wait_seconds", "From due to claimed.", buckets=_LONG_SECONDS)
FIRST_TRY: Final = _histogram(
    "first_try_seconds",
    "From enqueued, or its send_at, until a worker first had it.",
    buckets=_LONG_SECONDS,
    also_by_provider=True,
)
WITHDRAWN: Final = _counter("withdrawn", "Claims that won no row, by reason.", "reason")
DUPLICATES_STOPPED: Final = _counter(
    "duplicates_stopped", "Claims of a message that was taken or finished already: mails that did not go out twice."
)
ACCEPTED: Final = _counter(
    "accepted", "Messages that the provider accepted and that were recorded SENT.", "template", "provider"
)
SEND_SECONDS: Final = _histogram(
    "send_seconds", "Duration of the provider's call, for accepted messages.", "provider", buckets=_SHORT_SECONDS
)
ATTEMPTS: Final = _histogram(
    "failed_attempts_before_accepted",
    "How often accepted messages had failed before.",
    buckets=(0, 1, 2, 3, 4, 6, 10),
    also_by_provider=True,
)
REFUSED_RECIPIENTS: Final = _counter("refused_recipients", "Addresses that were refused for good in accepted messages.")
REMARKS: Final = _counter(
    "remarks",
    "Accepted messages on which the provider remarked. seen_before: a consumer's inbox had the event, a duplicate.",
    "provider",
    "error_code",
)
PROVIDER_ERRORS: Final = _counter(
    "provider_errors", "Attempts that a provider did not accept, or that did not reach it.", "provider", "error_code"
)
ACCEPTED_AGAIN: Final = _counter(
    "accepted_again", "Duplicates that did go out: accepted although SENT already.", "template"
)
RETRIES: Final = _counter("retries", "Attempts that failed and will be repeated.", "template", "error_code")
RELEASED: Final = _counter("released", "Messages given back without an attempt counted.", "error_code", "error_class")
PROVIDER_HELD: Final = _counter(
    "provider_held", "Times that a provider was held because it failed.", "provider", "error_class"
)
PROVIDER_HELD_SECONDS: Final = _histogram(
    "provider_held_seconds", "From held until a mail got through.", "provider", buckets=_LONG_SECONDS
)
FAILED: Final = _counter("failed", "Messages that ended FAILED: new dead letters.", "template", "error_code")
CLAIMS_LOST: Final = _counter(
    "claims_lost", "Reports of a worker that had lost its claim: they changed nothing.", "transition"
)
REAPED: Final = _counter("reaped", "Leases that ran out; given_up ended FAILED.", "result")
RETAINED: Final = _counter("retained", "Finished rows that retention removed or archived.", "status", "action")
FILES_REMOVED: Final = _counter(
    "files_removed", "Owned attachment files: removed, or failed until the next sweep.", "result"
)
API_ANSWERS: Final = _counter("api_answers", "Answers of the HTTP service, by token and status.", "caller", "status")
API_SECONDS: Final = _histogram("api_seconds", "How long its answers took.", buckets=_SHORT_SECONDS)

METRICS: Final = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
OF_PROCESS: Final = (
    PUBLISH_ERRORS,
    BROKER_LOST,
    BROKER_FREED,
    DATABASE_ERRORS,
    FILES_REMOVED,
    API_ANSWERS,
    API_SECONDS,
)
"""What no other channel has for itself."""
