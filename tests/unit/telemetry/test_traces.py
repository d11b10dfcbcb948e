"""The worker continues the producer's trace."""

from typing import Any
from uuid import uuid4

import pytest
from opentelemetry import trace

from outbox_mail.errors import TemplateError
from outbox_mail.telemetry.traces import open_delivery_span

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def test_span_belongs_to_the_trace_of_the_row() -> None:
    with open_delivery_span({"traceparent": PARENT}, message_id=uuid4(), template="T", attempt=1):
        assert f"{trace.get_current_span().get_span_context().trace_id:032x}" == PARENT.split("-")[1]
    assert not trace.get_current_span().get_span_context().is_valid


def test_exception_propagates_through_span() -> None:
    with pytest.raises(TemplateError), open_delivery_span(None, message_id=uuid4(), template="T", attempt=1):
        raise TemplateError("template_error", "no")


def test_row_without_context_starts_trace_when_tracing_is_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[str] = []

    class Tracer(trace.NoOpTracer):
        def start_as_current_span(self, name: str, *args: Any, **options: Any) -> Any:
            begun.append(name)
            return super().start_as_current_span(name, *args, **options)

    class Provider(trace.NoOpTracerProvider):
        def get_tracer(self, *_: Any, **__: Any) -> trace.Tracer:
            return Tracer()

    with open_delivery_span(None, message_id=uuid4(), template="T", attempt=1):
        assert begun == []
    monkeypatch.setattr(trace, "get_tracer_provider", Provider)
    with open_delivery_span(None, message_id=uuid4(), template="T", attempt=1):
        assert begun == ["outbox_mail.deliver"]
