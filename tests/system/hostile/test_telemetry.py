"""Untrusted values in metric labels and trace contexts."""

from typing import Any
from uuid import uuid4

import pytest
from opentelemetry import trace
from prometheus_client.parser import text_string_to_metric_families

from outbox_mail.outbox import signals
from outbox_mail.telemetry.metrics import MAX_VALUES_PER_LABEL, Metrics
from outbox_mail.telemetry.traces import open_delivery_span

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)


def test_label_cardinality_is_bounded() -> None:
    metrics = Metrics()
    for number in range(MAX_VALUES_PER_LABEL * 3):
        metrics(signals.Failed(uuid4(), f"T{number}", "smtp_550", 1))

    family = next(f for f in metrics._local_registry.collect() if f.name == "outbox_mail_failed")
    templates = {s.labels["template"] for s in family.samples}
    assert len(templates) == MAX_VALUES_PER_LABEL + 1
    labels = {"template": "other", "error_code": "smtp_550"}
    assert metrics.build_registry().get_sample_value("outbox_mail_failed_total", labels) == MAX_VALUES_PER_LABEL * 2


@pytest.mark.parametrize("hostile", ['"} 1\nevil_total 1', "\ud800", "x" * 10_000, "\x00\x1b[31m", ""])
def test_hostile_label_cannot_break_the_exposition(hostile: str) -> None:
    from prometheus_client import generate_latest

    metrics = Metrics()
    metrics(signals.Failed(uuid4(), hostile, hostile, 1))

    text = generate_latest(metrics.build_registry()).decode()
    families = {family.name for family in text_string_to_metric_families(text)}
    assert "outbox_mail_failed" in families
    assert "evil" not in families


@pytest.mark.parametrize(
    "hostile",
    [
        None,
        {},
        [],
        "x",
        {"traceparent": 3},
        {"traceparent": "00-zz"},
        {"traceparent": "x" * 10**6},
        {"tracestate": "\x00"},
    ],
)
def test_invalid_trace_context_starts_new_trace(hostile: Any) -> None:
    with open_delivery_span(hostile, message_id=uuid4(), template="T", attempt=1):
        assert not trace.get_current_span().get_span_context().is_valid
