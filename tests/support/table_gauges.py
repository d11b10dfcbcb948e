"""Collects table gauges without the short timeouts that protect a scrape."""

from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.records import Outbox
from outbox_mail.telemetry.gauges import DatabaseGaugeCollector
from outbox_mail.telemetry.setup import make_connection_factory
from tests.support.database_urls import extend_connect_timeout


def build_collector(database_url: str, outbox: Outbox = MAIL) -> DatabaseGaugeCollector:
    connect = make_connection_factory(extend_connect_timeout(database_url))
    return DatabaseGaugeCollector(connect, outbox, timeout_seconds=60)
