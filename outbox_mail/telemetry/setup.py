"""Sets up logging, metrics, health probes, tracing and error reporting for a process."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings
from outbox_mail.telemetry.error_reporting import prevent_error_reports
from outbox_mail.telemetry.exporters import start_exporters
from outbox_mail.telemetry.gauges import DatabaseGaugeCollector
from outbox_mail.telemetry.log_signals import SignalLogger
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.metrics import MULTIPROCESS_VARIABLE, Metrics
from outbox_mail.telemetry.metrics_server import MetricsServer, serve_metrics
from outbox_mail.telemetry.probes import HealthCheck
from outbox_mail.telemetry.traces import record_span_outcome

_CONNECT_SECONDS: Final = 2
_RESPONSE_TIMEOUT_SECONDS: Final = 5


def configure_telemetry(
    settings: Settings,
    signals: Signals,
    *,
    port: int,
    table: bool = False,
    channels: Sequence[Outbox] = (),
    health: HealthCheck | None = None,
) -> MetricsServer | None:
    """Set up telemetry at process startup, and return the metrics server, or None if it is not running.

    A ``port`` of 0 disables the server. If ``table`` is true, the server also reports gauges read from the database.
    With a prefork pool, call this function in the parent process with ``PROMETHEUS_MULTIPROC_DIR`` set.
    """
    configure_logging(settings.log_level, settings.log_format)
    prevent_error_reports()
    start_exporters(settings)
    signals.subscribe(SignalLogger())
    return start_instrumentation(settings, signals, port=port, table=table, channels=channels, health=health)


def start_instrumentation(
    settings: Settings,
    signals: Signals,
    *,
    port: int,
    table: bool = False,
    channels: Sequence[Outbox] = (),
    health: HealthCheck | None = None,
) -> MetricsServer | None:
    """Set up spans, metrics and health probes, leaving the process's logging and exporters as they are."""
    signals.subscribe(record_span_outcome)
    if not port and MULTIPROCESS_VARIABLE not in os.environ:
        # Skip collecting metrics that no process would serve.
        return None
    configured = (MAIL, EVENTS) if settings.destinations else (MAIL,)
    metrics = Metrics([outbox.name for outbox in configured])
    signals.subscribe(metrics)
    if not port:
        return None
    if table:
        connect = make_connection_factory(settings.database_url.get_secret_value())
        for outbox in channels or configured:
            metrics.add_collector(DatabaseGaugeCollector(connect, outbox, stale_seconds=settings.health_stale_seconds))
    return serve_metrics(metrics, settings.metrics_host, port, health)


def make_connection_factory(database_url: str) -> Callable[[], Any]:
    """Return a function that opens a new database connection every time it is called.

    Metrics use separate connections so that they do not compete with delivery and can recover after an outage.
    """

    @contextmanager
    def connect() -> Iterator[Connection[Any]]:
        with open_session(
            database_url,
            part="metrics",
            connect_seconds=_CONNECT_SECONDS,
            response_timeout_seconds=_RESPONSE_TIMEOUT_SECONDS,
        ) as connection:
            yield connection

    return connect
