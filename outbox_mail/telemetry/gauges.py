"""Prometheus gauges whose values are queried from the outbox tables at scrape time.

Only the relay serves these gauges, so that the same values are not reported by every worker.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector
from psycopg import Connection

from outbox_mail.errors import get_error_class_name
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.db.read_only import is_read_only_host_error
from outbox_mail.outbox.records import Outbox
from outbox_mail.telemetry.gauge_queries import GaugeValues, read_gauges
from outbox_mail.telemetry.metric_definitions import get_channel_metric_name

CACHE_SECONDS: Final = 5.0
TIMEOUT_SECONDS: Final = 2.0
UP: Final = "outbox_mail_table_up"
READ_ONLY: Final = "outbox_mail_database_read_only"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Gauge:
    """The name, help text and labels of a Prometheus gauge that is read from the database."""

    name: str
    meaning: str
    labels: tuple[str, ...] = ()


GAUGES: Final = (
    Gauge(
        "outbox_mail_oldest_due_pending_age_seconds",
        "Seconds that the oldest due PENDING message has been waiting. Messages on hold are excluded, and so "
        "are those that wait for their own account's limit.",
    ),
    Gauge(
        "outbox_mail_oldest_sending_age_seconds",
        "Seconds since a worker claimed the oldest message that is still SENDING.",
    ),
    Gauge(
        "outbox_mail_messages",
        "Messages in each status, except emails that the application cancelled. Counts above 100,000 are estimates.",
        ("status",),
    ),
    Gauge("outbox_mail_pending", "PENDING messages, by the reason they are waiting.", ("state",)),
    Gauge(
        "outbox_mail_hold_active",
        "Active pauses set by operators. The maintenance label is true if the reason for the pause starts "
        "with 'maintenance'.",
        ("scope", "maintenance"),
    ),
    Gauge(
        "outbox_mail_provider_hold_active",
        "1 if the provider's circuit breaker is open or its accounts have an outage, otherwise 0. If error_class is "
        "'operator', an operator must fix the cause.",
        ("provider", "error_class"),
    ),
    Gauge(
        "outbox_mail_learned_rate_per_second",
        "The rate to which the workers have slowed down because the provider throttled them. Absent if it has not.",
        ("provider",),
    ),
    Gauge(
        "outbox_mail_learned_concurrency",
        "The number of concurrent sends that the provider has been found to allow. Absent if it has refused none.",
        ("provider",),
    ),
    Gauge(
        "outbox_mail_backlog_drain_seconds",
        "Estimated time to send the provider's due messages at its learned or configured limit. Absent if the provider "
        "has no limit or is on hold.",
        ("provider",),
    ),
    Gauge(
        "outbox_mail_processes",
        "Registered processes, by whether their heartbeat is recent or stale.",
        ("kind", "state"),
    ),
    Gauge(
        UP,
        "1 if the database query succeeded. 0 if it failed, in which case the other gauges are missing.",
    ),
)

MAIL_GAUGES: Final = (
    Gauge(
        "outbox_mail_maintenance_active",
        "1 for each active maintenance window. The labels give the affected template or provider, and whether the "
        "window ends automatically.",
        ("scope", "template", "provider", "ends"),
    ),
    Gauge(
        "outbox_mail_failed_lately",
        "Messages that became FAILED in the last 15 minutes, except cancelled, discarded, unsubscribed and suppressed "
        "ones. Only the newest 10,000 are counted. The cause is 'account' for a failure at an account's own provider.",
        ("template", "cause"),
    ),
    Gauge(
        "outbox_mail_waiting_for_operator",
        "Emails that wait until an operator fixes an error, such as an unverified From address. Those of the accounts "
        "in outbox_mail_rejected_accounts are excluded.",
        ("error_code",),
    ),
    Gauge(
        "outbox_mail_rejected_accounts",
        "Accounts whose emails a shared provider rejects with a configuration error, such as an unverified From "
        "address. Absent if the error also affects an email without an account, or affects five accounts, because an "
        "operator must then fix it.",
        ("error_code",),
    ),
    Gauge(
        READ_ONLY,
        "1 if the database rejects writes, otherwise 0. It is also 1 if the relay cannot connect because its URL "
        "requires a writable host and finds only read-only ones.",
    ),
    Gauge("outbox_mail_held_accounts", "Accounts whose own circuit breaker or pause has waiting emails or events."),
    Gauge("outbox_mail_sent_lately", "Messages sent in the last 15 minutes."),
    Gauge(
        "outbox_mail_feedback_lately",
        "Delivery notifications, such as hard_bounce or complaint, in the last 15 minutes. Only the newest 100,000 "
        "are counted.",
        ("provider", "kind"),
    ),
)
"""The gauges that have no counterpart for events under the same name and labels.

Alert rules use several of them in place of counters, whose first increment Prometheus would miss.
"""

_DESTINATION_LABELS: Final = ("destination",)
EVENT_GAUGES: Final = (
    Gauge(
        "outbox_events_maintenance_active",
        "1 for each active maintenance window. The labels give the affected event type or destination, and whether the "
        "window ends automatically.",
        ("scope", "kind", "destination", "ends"),
    ),
    Gauge(
        "outbox_events_destination_waiting",
        "Events waiting for delivery to the destination. Counting stops at 100,001.",
        _DESTINATION_LABELS,
    ),
    Gauge(
        "outbox_events_destination_oldest_waiting_age_seconds",
        "Age of the oldest event waiting for delivery. Events on hold are included, but events blocked by an "
        "earlier event are not. Nor are events whose type, tag or ordering key is paused, unless that pause has no end "
        "time and is over an hour old, or events that wait for their own account.",
        _DESTINATION_LABELS,
    ),
    Gauge(
        "outbox_events_destination_blocked_entities",
        "Entities for which a FAILED event blocks later events, up to 100,001, plus those that the 200 longest waits "
        "need and whose event was skipped or is part of a cycle.",
        _DESTINATION_LABELS,
    ),
    Gauge(
        "outbox_events_destination_state",
        "1 for the destination's current state, otherwise 0. The states are open (delivering normally), held "
        "(down), paused and maintenance.",
        ("destination", "state"),
    ),
    Gauge(
        "outbox_events_destination_accepted_timestamp_seconds",
        "Unix time at which the destination last accepted an event. Absent if it has never accepted an event.",
        _DESTINATION_LABELS,
    ),
    Gauge(
        "outbox_events_oldest_unrouted_age_seconds",
        "Age of the oldest event that has not yet been routed to its destinations.",
    ),
    Gauge(
        "outbox_events_sync_problems",
        "The reasons why a Sync's changes do not become events. For the cause missing_trigger, the value is the number "
        "of tables. For backlog and missing_account, it is the number of changes, up to 100,001. Absent if there are "
        "none.",
        ("destination", "cause"),
    ),
)
"""Gauges specific to the events channel."""


class DatabaseGaugeCollector(Collector):
    """A Prometheus collector that reads gauges from the outbox tables and caches them for ``cache_seconds``.

    ``connect`` must return a context manager for an autocommit psycopg connection. If a query fails,
    ``outbox_mail_table_up`` is set to 0.
    """

    def __init__(
        self,
        connect: Callable[[], AbstractContextManager[Connection[Any]]],
        outbox: Outbox = MAIL,
        *,
        stale_seconds: float = 60.0,
        cache_seconds: float = CACHE_SECONDS,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        self._connect = connect
        self._outbox = outbox
        self._gauges = GAUGES + {MAIL: MAIL_GAUGES, EVENTS: EVENT_GAUGES}.get(outbox, ())
        self._stale_seconds = stale_seconds
        self._cache_seconds = cache_seconds
        self._timeout_seconds = timeout_seconds
        self._lock = threading.Lock()
        self._read_at = float("-inf")
        self._last: GaugeValues = {}

    def describe(self) -> Iterable[Metric]:
        """Return the gauges without values, so that registering this collector does not query the database."""
        return [self._build_metric_family(gauge) for gauge in self._gauges]

    def collect(self) -> Iterator[Metric]:
        """Yield the gauges. If the database query fails, yield only those that describe the failure."""
        reading = self._read_cached_values()
        for gauge in self._gauges:
            if gauge.name in reading:
                family = self._build_metric_family(gauge)
                for labels, value in reading[gauge.name].items():
                    family.add_metric(labels, value)
                yield family

    def _build_metric_family(self, gauge: Gauge) -> GaugeMetricFamily:
        return GaugeMetricFamily(
            get_channel_metric_name(gauge.name, self._outbox.name), gauge.meaning, labels=gauge.labels
        )

    def _read_cached_values(self) -> GaugeValues:
        with self._lock:
            if time.monotonic() - self._read_at >= self._cache_seconds:
                try:
                    with self._connect() as connection:
                        values = read_gauges(
                            connection,
                            self._outbox,
                            stale_seconds=self._stale_seconds,
                            timeout_seconds=self._timeout_seconds,
                        )
                    self._last = {**values, UP: {(): 1.0}}
                except Exception as error:  # noqa: BLE001 - a database error must not fail the scrape
                    _log.warning("table_gauges_read_failed", extra={"error": get_error_class_name(error)})
                    self._last = {UP: {(): 0.0}}
                    if is_read_only_host_error(error):
                        self._last = {**self._last, READ_ONLY: {(): 1.0}}
                self._read_at = time.monotonic()
            return self._last
