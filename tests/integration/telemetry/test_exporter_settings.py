"""An exporter with unusable settings is reported and not started."""

import socket
import sys

import pytest

from outbox_mail.settings import load_settings
from outbox_mail.telemetry.exporters import start_exporters

PRIVATE = "zeynep4711"


@pytest.mark.parametrize(
    ("variables", "advice"),
    [
        ({"OUTBOX_MAIL_SENTRY_DSN": PRIVATE}, "OUTBOX_MAIL_SENTRY_DSN"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "{address}"}, "OTEL_EXPORTER_OTLP_ENDPOINT"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://{address}", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "http/protobuf"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://{address}"}, "outbox-mail[otlp]"),
    ],
)
def test_unusable_exporter_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, variables: dict[str, str], advice: str
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.http.trace_exporter", None)
    with socket.create_server(("127.0.0.1", 0)) as server:
        for name, value in variables.items():
            monkeypatch.setenv(name, value.format(address=f"127.0.0.1:{server.getsockname()[1]}"))
        start_exporters(load_settings(database_url="postgresql:///unused"))

    [record] = caplog.records
    assert record.message == "exporter_not_started"
    assert advice in vars(record)["advice"]
    assert PRIVATE not in str(vars(record))
