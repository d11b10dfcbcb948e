"""One call for a process: logs, metrics, and where they go."""

from __future__ import annotations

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
from outbox_mail.telemetry.gauges import TableGauges
from outbox_mail.telemetry.log_signals import LogSignals
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.metrics import MULTIPROCESS_VARIABLE, Metrics
from outbox_mail.telemetry.metrics_server import MetricsServer, serve_metrics

_CONNECT_SECONDS: Final = 2
_ANSWER_SECONDS: Final = 5


def observe(
    settings: Settings, signals: Signals, *, port: int, table: bool = False, channels: Sequence[Outbox] = ()
) -> MetricsServer | None:
    """Configure logging, subscribe logs and metrics to ``signals``, and serve the metrics when ``port`` is not 0.

    ``table``: serve the gauges of each channel's table, too; for the relay. Unless ``channels`` names them, these are
    mail and, where there are destinations, events. Returns the running endpoint, None when there is none. Call it once
    a process, at its start; with a prefork pool in the parent, with PROMETHEUS_MULTIPROC_DIR set.
    """
    configure_logging(settings.log_level, settings.log_format)
    signals.subscribe(LogSignals())
    if not port and MULTIPROCESS_VARIABLE not in os.environ:
        # Nobody could read what is counted.
        return None
    metrics = Metrics()
    signals.subscribe(metrics)
    if not port:
        return None
    if table:
        connect = connecting(settings.database_url.get_secret_value())
        for outbox in channels or ((MAIL, EVENTS) if settings.destinations else (MAIL,)):
            metrics.add(TableGauges(connect, outbox, stale_seconds=settings.health_stale_seconds))
    return serve_metrics(metrics, settings.metrics_host, port)


def connecting(database_url: str) -> Callable[[], Any]:
    """Opens a connection for each look: it takes none from the pool that the mail needs, and outlives any outage."""

    @contextmanager
    def connect() -> Iterator[Connection[Any]]:
        with open_session(
            database_url, part="metrics", connect_seconds=_CONNECT_SECONDS, response_timeout_seconds=_ANSWER_SECONDS
        ) as connection:
            yield connection

    return connect
