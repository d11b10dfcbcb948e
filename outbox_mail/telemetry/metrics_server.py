"""Serves the metrics and health probes over HTTP from a background thread."""

import logging
import socket
import threading
from collections.abc import Iterable
from socketserver import ThreadingMixIn
from types import TracebackType
from typing import Any, Final, Self
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import make_wsgi_app

from outbox_mail.telemetry.metrics import Metrics
from outbox_mail.telemetry.probes import HealthCheck, HealthState

_log = logging.getLogger(__name__)

_REQUEST_SECONDS: Final = 10
_STOP_SECONDS: Final = 5


class _MetricsRequestHandler(WSGIRequestHandler):
    # An idle client must not tie up a thread.
    timeout = _REQUEST_SECONDS

    def log_message(self, *_: Any) -> None:
        """Suppress the access log."""


class _ThreadedServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def server_bind(self) -> None:
        # The base class looks up its own name in the DNS, which may take seconds.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()
        self.server_name, self.server_port = "localhost", self.server_address[1]
        self.setup_environ()

    def handle_error(self, *_: Any) -> None:
        """Ignore errors such as a client disconnecting mid-request."""


class _ThreadedIPv6Server(_ThreadedServer):
    address_family = socket.AF_INET6


class MetricsServer:
    """A running HTTP server for the metrics. When used as a context manager, it is closed on exit."""

    def __init__(self, server: WSGIServer) -> None:
        self._server = server
        self._thread = threading.Thread(target=server.serve_forever, name="metrics", daemon=True)
        self._thread.start()

    @property
    def port(self) -> int:
        """The listening port."""
        return int(self._server.server_address[1])

    def close(self) -> None:
        """Stop the metrics server. It is safe to call this method more than once."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(_STOP_SECONDS)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def _add_probes(metrics_app: WSGIApplication, check: HealthCheck | None) -> WSGIApplication:
    def handle_request(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = environ["PATH_INFO"].rstrip("/")
        if path not in {"/livez", "/readyz"}:
            return metrics_app(environ, start_response)
        if check is None:
            status, text = "404 Not Found", "This process has no health probes."
        else:
            text = state = check()
            passed = state is not HealthState.HUNG if path == "/livez" else state is HealthState.OK
            status = "200 OK" if passed else "503 Service Unavailable"
        start_response(status, [("Content-Type", "text/plain"), ("Cache-Control", "no-store")])
        return [f"{text}\n".encode()]

    return handle_request


def serve_metrics(metrics: Metrics, host: str, port: int, health: HealthCheck | None = None) -> MetricsServer | None:
    """Start serving the metrics at ``http://host:port/metrics`` and return the server.

    ``/livez`` and ``/readyz`` report the result of ``health``.

    Port 0 selects a free port. If the process forks, call this function after the fork. If the address is
    unavailable, for example because another worker uses the port, log ``metrics_not_served`` and return None so that
    delivery continues. The endpoint has no authentication, so bind it to an address that only Prometheus can reach.
    """
    kind = _ThreadedIPv6Server if ":" in host else _ThreadedServer
    try:
        server = kind((host, port), _MetricsRequestHandler)
    except (OSError, OverflowError) as error:
        _log.error(
            "metrics_not_served",
            extra={
                "host": host,
                "port": port,
                "reason": error.strerror if isinstance(error, OSError) else str(error),
                "advice": "Give each process on this machine a separate metrics port",
            },
        )
        return None
    server.set_app(_add_probes(make_wsgi_app(metrics.build_registry()), health))
    endpoint = MetricsServer(server)
    _log.info("metrics_server_started", extra={"host": host, "port": endpoint.port})
    return endpoint
