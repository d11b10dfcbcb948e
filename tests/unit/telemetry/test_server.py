"""The metrics endpoint, which must not stop the process if it fails to start."""

import logging
import socket
import urllib.request

import pytest

from outbox_mail.outbox import signals
from outbox_mail.telemetry.metrics import Metrics
from outbox_mail.telemetry.metrics_server import serve_metrics


def scrape(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        return str(answer.read().decode())


def test_metrics_are_served() -> None:
    metrics = Metrics()
    metrics(signals.PublishFailed("down", 1.0))
    server = serve_metrics(metrics, "127.0.0.1", 0)
    assert server is not None
    with server:
        assert "outbox_mail_publish_errors_total 1.0" in scrape(server.port)


def test_port_in_use_is_logged_and_not_fatal(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, caplog.at_level(logging.ERROR):
        port = taken.getsockname()[1]
        assert serve_metrics(Metrics(), "127.0.0.1", port) is None

    record = next(record for record in caplog.records if record.message == "metrics_not_served")
    assert record.__dict__["port"] == port
    assert "in use" in record.__dict__["reason"]


@pytest.mark.parametrize("host", ["203.0.113.1", "no such host"])
def test_unbindable_address_is_logged_and_not_fatal(host: str, caplog: pytest.LogCaptureFixture) -> None:
    assert serve_metrics(Metrics(), host, 0) is None

    assert [(record.message, record.__dict__["host"]) for record in caplog.records] == [("metrics_not_served", host)]


def test_idle_client_does_not_block_others() -> None:
    server = serve_metrics(Metrics(), "127.0.0.1", 0)
    assert server is not None
    with server, socket.create_connection(("127.0.0.1", server.port)):
        assert "outbox_mail_" in scrape(server.port)


def test_close_stops_listening() -> None:
    server = serve_metrics(Metrics(), "127.0.0.1", 0)
    assert server is not None
    port = server.port
    server.close()
    with pytest.raises(OSError):
        socket.create_connection(("127.0.0.1", port), timeout=1)
