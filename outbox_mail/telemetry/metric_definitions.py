"""Definitions of all Prometheus counters and histograms."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

_SHORT_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_LONG_BUCKETS: Final = (0.01, 0.05, 0.1, 0.5, 1, 5, 15, 30, 60, 120, 300, 600, 1800, 3600, 21600)


class MetricType(StrEnum):
    """A Prometheus metric type."""

    COUNTER = "counter"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric definition. Counter names include the ``_total`` suffix."""

    name: str
    kind: MetricType
    meaning: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()
    also_by_provider: bool = False
    """Whether the metric has an additional ``provider`` label (the destination name) in non-email channels."""

    def for_channel(self, channel: str) -> Metric:
        """Return this metric definition with its name and labels adapted to the given channel.

        In channels other than email, the ``template`` label is renamed to ``kind``.
        """
        if channel == "mail":
            return self
        labels = tuple("kind" if label == "template" else label for label in self.labels)
        labels += ("provider",) if self.also_by_provider else ()
        return replace(self, name=get_channel_metric_name(self.name, channel), labels=labels)


def get_channel_metric_name(name: str, channel: str) -> str:
    """Adapt a metric name to ``channel``: ``outbox_mail_messages`` becomes ``outbox_events_messages``."""
    return name.replace("_mail_", f"_{channel}_", 1)


def _define_counter(name: str, meaning: str, *labels: str) -> Metric:
    return Metric(f"outbox_mail_{name}_total", MetricType.COUNTER, meaning, labels)


def _define_histogram(
    name: str, meaning: str, *labels: str, buckets: tuple[float, ...], also_by_provider: bool = False
) -> Metric:
    return Metric(f"outbox_mail_{name}", MetricType.HISTOGRAM, meaning, labels, buckets, also_by_provider)


PUBLISHED: Final = _define_counter("published", "Message ids that the relay published to the broker.")
REPUBLISHED: Final = _define_counter("republished", "Message ids published again because their Celery task was lost.")
PUBLISH_SECONDS: Final = _define_histogram(
    "publish_seconds", "Time taken to publish one batch.", buckets=_SHORT_BUCKETS
)
RELAY_LATENCY: Final = _define_histogram(
    "relay_latency_seconds",
    "Delay between a message becoming due and being published, measured for the oldest message of each batch.",
    buckets=_LONG_BUCKETS,
)
PUBLISH_ERRORS: Final = _define_counter(
    "publish_errors", "Publish attempts that failed because the broker was unreachable."
)
BROKER_LOST: Final = _define_counter("broker_lost", "Losses of the broker's data that the relay detected.")
BROKER_FREED: Final = _define_counter("broker_freed", "Estimated unclaimed messages when the broker lost its data.")
DATABASE_ERRORS: Final = _define_counter(
    "database_errors", "Number of times that a process found the database unavailable.", "process"
)
CLAIMED: Final = _define_counter("claimed", "Messages claimed for sending.", "template")
CLAIM_WAIT: Final = _define_histogram(
    "claim_wait_seconds", "Delay between a message becoming due and a worker claiming it.", buckets=_LONG_BUCKETS
)
FIRST_TRY: Final = _define_histogram(
    "first_try_seconds",
    "Delay between enqueuing a message (or its send_at time) and its first delivery attempt.",
    buckets=_LONG_BUCKETS,
    also_by_provider=True,
)
WITHDRAWN: Final = _define_counter("withdrawn", "Messages that a worker could not claim.", "reason")
DUPLICATES_STOPPED: Final = _define_counter(
    "duplicates_stopped",
    "Duplicate sends prevented because the message was already being sent or had finished.",
)
ACCEPTED: Final = _define_counter("accepted", "Messages accepted by the provider.", "template", "provider")
SEND_SECONDS: Final = _define_histogram(
    "send_seconds", "Time that the provider took to accept a message.", "provider", buckets=_SHORT_BUCKETS
)
ATTEMPTS: Final = _define_histogram(
    "failed_attempts_before_accepted",
    "Failed attempts before a message was accepted.",
    buckets=(0, 1, 2, 3, 4, 6, 10),
    also_by_provider=True,
)
REFUSED_RECIPIENTS: Final = _define_counter(
    "refused_recipients",
    "Refused recipients of otherwise accepted messages.",
)
REMARKS: Final = _define_counter(
    "remarks",
    "Messages accepted with an informational code, such as seen_before.",
    "provider",
    "error_code",
)
PROVIDER_ERRORS: Final = _define_counter(
    "provider_errors",
    "Sends that were rejected or did not reach the provider.",
    "provider",
    "error_code",
)
ACCEPTED_AGAIN: Final = _define_counter(
    "accepted_again",
    "Duplicates: accepted messages that were already SENT.",
    "template",
)
RETRIES: Final = _define_counter("retries", "Failed attempts that will be retried.", "template", "error_code")
RELEASED: Final = _define_counter(
    "released",
    "Messages returned to PENDING without using up a delivery attempt. At an account's own provider, the class "
    "'operator' is reported as 'account'.",
    "error_code",
    "error_class",
)
PROVIDER_HELD: Final = _define_counter(
    "provider_held", "Openings of a provider's circuit breaker.", "provider", "error_class"
)
PROVIDER_HELD_SECONDS: Final = _define_histogram(
    "provider_held_seconds",
    "Time from the circuit breaker opening to the next accepted message.",
    "provider",
    buckets=_LONG_BUCKETS,
)
FAILED: Final = _define_counter("failed", "Messages that became FAILED (dead letters).", "template", "error_code")
CLAIMS_LOST: Final = _define_counter(
    "claims_lost",
    "Results ignored because the worker had lost its claim.",
    "transition",
)
REAPED: Final = _define_counter(
    "reaped",
    "Messages whose lease expired. The result given_up means FAILED.",
    "result",
)
RETAINED: Final = _define_counter(
    "retained", "Finished messages deleted or archived after their retention period.", "status", "action"
)
FILES_REMOVED: Final = _define_counter(
    "files_removed",
    "Attempts to delete owned attachment files.",
    "result",
)
API_ANSWERS: Final = _define_counter(
    "api_answers", "HTTP API responses, by API token name and status code.", "caller", "status"
)
API_SECONDS: Final = _define_histogram("api_seconds", "Response time of the HTTP API.", buckets=_SHORT_BUCKETS)

METRICS: Final = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
PROCESS_METRICS: Final = (
    PUBLISH_ERRORS,
    BROKER_LOST,
    BROKER_FREED,
    DATABASE_ERRORS,
    FILES_REMOVED,
    API_ANSWERS,
    API_SECONDS,
)
"""Metrics that describe a whole process, and so are not reported separately for email and events."""
