"""Starts the optional Sentry and OpenTelemetry SDKs. Each is imported only if it is configured."""

import logging
import os
from collections.abc import Callable
from typing import Final

from opentelemetry import trace
lazy from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
lazy from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
lazy from opentelemetry.sdk.trace import TracerProvider
lazy from opentelemetry.sdk.trace.export import BatchSpanProcessor

from outbox_mail.settings import Settings
lazy from outbox_mail.telemetry.sentry import SentryHandler

_log = logging.getLogger(__name__)

_flush_functions: Final[dict[str, Callable[[], object]]] = {}
"""The flush function of each running exporter, keyed by the name of its extra."""


def start_exporters(settings: Settings) -> None:
    """Start reporting errors and exporting traces, if configured. Both keep working in a forked child.

    If an exporter cannot start, log ``exporter_not_started`` and continue without it.
    """
    if dsn := settings.sentry_dsn.get_secret_value().strip():
        advice = "Set OUTBOX_MAIL_SENTRY_DSN to a DSN such as https://KEY@sentry.example.com/1"
        _start_exporter("sentry", lambda: _start_sentry(dsn), advice)
    if _is_otlp_requested():
        advice = (
            "Check the OTEL_* variables. OTEL_EXPORTER_OTLP_ENDPOINT must be a URL such as http://collector:4318, "
            "and OTEL_EXPORTER_OTLP_PROTOCOL must be unset or http/protobuf"
        )
        _start_exporter("otlp", _start_otlp, advice)


def flush_exporters() -> None:
    """Send buffered errors and spans. Call this in a process that exits without running ``atexit`` handlers."""
    for flush in _flush_functions.values():
        flush()


def _start_exporter(extra: str, start: Callable[[], Callable[[], object]], advice: str) -> None:
    if extra in _flush_functions:
        return
    try:
        _flush_functions[extra] = start()
    except Exception as error:  # noqa: BLE001 - the SDKs document no exception types, and their text may quote secrets
        remedy = f"Install outbox-mail[{extra}]" if isinstance(error, ImportError) else advice
        _log.error("exporter_not_started", extra={"exporter": extra, "error": type(error).__name__, "advice": remedy})


def _start_sentry(dsn: str) -> Callable[[], object]:

    handler = SentryHandler(dsn)
    handler.install()
    return handler.flush


def _read_otlp_option(name: str) -> str:
    return os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")


def _is_otlp_requested() -> bool:
    return (
        bool(_read_otlp_option("ENDPOINT"))
        and "otlp" in (os.environ.get("OTEL_TRACES_EXPORTER") or "otlp").lower()
        and os.environ.get("OTEL_SDK_DISABLED", "").lower() != "true"
        # An application that hosts the tasks may have set up its own provider.
        and isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
    )


def _start_otlp() -> Callable[[], object]:
    is_http = _read_otlp_option("ENDPOINT").lower().startswith(("http://", "https://"))
    if not is_http or _read_otlp_option("PROTOCOL") not in {"", "http/protobuf"}:
        raise ValueError("only OTLP over HTTP is supported")

    resource = Resource.create({SERVICE_NAME: "outbox-mail"}).merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource)
    # The processor restarts its thread after a fork.
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    return provider.force_flush
