"""Gauges of the table itself, asked when Prometheus asks. The relay serves them: one source for each outbox."""

from __future__ import annotations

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

from outbox_mail.errors import get_error_name
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.records import Outbox
from outbox_mail.telemetry.gauge_queries import Reading, read
from outbox_mail.telemetry.metric_definitions import name_of

CACHE_SECONDS: Final = 5.0
TIMEOUT_SECONDS: Final = 2.0
UP: Final = "outbox_mail_table_up"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Gauge:
    """One gauge of the table."""

    name: str
    meaning: str
    labels: tuple[str, ...] = ()


GAUGES: Final = (
    Gauge(
        "outbox_mail_oldest_due_pending_age_seconds",
        "How long the oldest due PENDING message has waited; held ones don't count.",
    ),
    Gauge("outbox_mail_oldest_sending_age_seconds", "Age of the oldest claim."),
    Gauge("outbox_mail_messages", "Rows by status; an estimate beyond 100,000.", ("status",)),
    Gauge("outbox_mail_pending", "PENDING rows by what they wait for.", ("state",)),
    Gauge(
        "outbox_mail_hold_active",
        "What people have paused. The label maintenance is true if the reason begins with this word.",
        ("scope", "maintenance"),
    ),
    Gauge(
        "outbox_mail_provider_hold_active",
        "1 while a provider is held because it fails, 0 afterwards. The error_class operator is yours to fix.",
        ("provider", "error_class"),
    ),
    Gauge("outbox_mail_processes", "Processes that ever reported, by whether they make progress.", ("kind", "state")),
    Gauge(
        UP,
        "1: these gauges come from the database. 0: it could not be asked, and the other gauges are missing.",
    ),
)

GAUGES_OF_MAIL: Final = (
    Gauge(
        "outbox_mail_maintenance_active",
        "1 for what is in maintenance. It has the template or the provider, and says whether it ends by itself.",
        ("scope", "template", "provider", "ends"),
    ),
    Gauge(
        "outbox_mail_failed_lately",
        "Messages that ended FAILED within 15 minutes, of the newest 10,000, by whose fault it is.",
        ("template", "cause"),
    ),
    Gauge("outbox_mail_sent_lately", "Messages sent within 15 minutes."),
)
"""What alerts need of mail, from the first failure on: a counter that is born with it tells Prometheus of no rise."""

_OF_DESTINATION: Final = ("destination",)
GAUGES_OF_EVENTS: Final = (
    Gauge("outbox_events_destination_waiting", "Events that wait for it, counted up to 100,001.", _OF_DESTINATION),
    Gauge(
        "outbox_events_destination_oldest_waiting_age_seconds",
        "How long the oldest event has waited for it, held ones included, those behind another of their entity not.",
        _OF_DESTINATION,
    ),
    Gauge(
        "outbox_events_destination_blocked_entities",
        "Entities whose later events wait behind a dead letter, counted likewise.",
        _OF_DESTINATION,
    ),
    Gauge(
        "outbox_events_destination_state",
        "1 for how it stands: open, held because it fails, paused by a person, or in planned maintenance.",
        ("destination", "state"),
    ),
    Gauge(
        "outbox_events_destination_accepted_timestamp_seconds",
        "When it last took an event; missing until it does.",
        _OF_DESTINATION,
    ),
    Gauge("outbox_events_oldest_unrouted_age_seconds", "How long the oldest event has waited for a relay."),
)
"""What no other channel has."""


class TableGauges(Collector):
    """Asks at most every ``cache_seconds``, for ``timeout_seconds`` at most a statement; many scrapes ask once.

    ``connect`` gives a psycopg connection in autocommit for the length of a ``with``; whatever it raises makes
    ``outbox_mail_table_up`` 0. ``stale_seconds``: a process without progress for longer counts as stale.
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
        self._gauges = GAUGES + {MAIL: GAUGES_OF_MAIL, EVENTS: GAUGES_OF_EVENTS}.get(outbox, ())
        self._stale_seconds = stale_seconds
        self._cache_seconds = cache_seconds
        self._timeout_seconds = timeout_seconds
        self._lock = threading.Lock()
        self._read_at = float("-inf")
        self._last: Reading | None = None

    def describe(self) -> Iterable[Metric]:
        """Empty gauges, so that registering asks no database."""
        return [self._family(gauge) for gauge in self._gauges]

    def collect(self) -> Iterator[Metric]:
        """The gauges, none but ``outbox_mail_table_up`` when the database can't be asked."""
        reading = self._reading()
        for gauge in self._gauges:
            family = self._family(gauge)
            if gauge.name == UP:
                family.add_metric([], 0 if reading is None else 1)
            elif reading is None:
                continue
            else:
                for labels, value in reading[gauge.name].items():
                    family.add_metric(labels, value)
            yield family

    def _family(self, gauge: Gauge) -> GaugeMetricFamily:
        return GaugeMetricFamily(name_of(gauge.name, self._outbox.name), gauge.meaning, labels=gauge.labels)

    def _reading(self) -> Reading | None:
        with self._lock:
            if time.monotonic() - self._read_at >= self._cache_seconds:
                try:
                    with self._connect() as connection:
                        self._last = read(
                            connection,
                            self._outbox,
                            stale_seconds=self._stale_seconds,
                            timeout_seconds=self._timeout_seconds,
                        )
                except Exception as error:  # noqa: BLE001 - a scrape must be answered whatever the database does
                    _log.warning("table_gauges_not_read", extra={"error": get_error_name(error)})
                    self._last = None
                self._read_at = time.monotonic()
            return self._last
