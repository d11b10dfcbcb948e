"""Signals update the Prometheus metrics."""

import dataclasses
import inspect
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any, get_args
from uuid import UUID, uuid4

import pytest

from outbox_mail.outbox import signals
from outbox_mail.outbox.signals import Signal, Signals
from outbox_mail.telemetry import metric_definitions
from outbox_mail.telemetry.metrics import Metrics


def value(metrics: Metrics, name: str, **labels: str) -> float:
    found = metrics.build_registry().get_sample_value(name, labels)
    return 0.0 if found is None else found


def example(kind: type[Signal]) -> Signal:
    values: dict[str, Any] = {}
    for field in (field for field in dataclasses.fields(kind) if not field.kw_only):
        made = {UUID: uuid4(), str: "x", int: 2, float: 0.5, bool: False}
        values[field.name] = made[(get_args(field.type) or [field.type])[0]]
    return kind(**values)


KINDS = [
    kind
    for _, kind in inspect.getmembers(signals, inspect.isclass)
    if issubclass(kind, Signal) and kind not in {Signal, signals.ChannelSignal, signals.MessageSignal}
]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_signal_updates_a_metric(kind: type[Signal]) -> None:
    metrics = Metrics()
    before = {(s.name, *s.labels.items()): s.value for f in metrics._local_registry.collect() for s in f.samples}

    metrics(example(kind))

    after = {(s.name, *s.labels.items()): s.value for f in metrics._local_registry.collect() for s in f.samples}
    changed = {key for key, counted in after.items() if counted != before.get(key) and "_created" not in key[0]}
    assert changed


def test_claim_of_taken_or_finished_row_counts_as_prevented_duplicate() -> None:
    metrics = Metrics()
    for reason in ("taken", "finished", "not_due", "held", "gone"):
        metrics(signals.Withdrawn(uuid4(), reason))

    assert value(metrics, "outbox_mail_duplicates_stopped_total") == 2
    assert value(metrics, "outbox_mail_withdrawn_total", reason="not_due") == 1


def test_acceptance_records_duration_and_failed_attempts() -> None:
    metrics = Metrics()
    metrics(signals.Accepted(uuid4(), "ORDER", "smtp", 0.3, attempts=2, refused_recipients=1))

    assert value(metrics, "outbox_mail_accepted_total", template="ORDER", provider="smtp") == 1
    assert value(metrics, "outbox_mail_send_seconds_sum", provider="smtp") == pytest.approx(0.3)
    assert value(metrics, "outbox_mail_failed_attempts_before_accepted_bucket", le="1.0") == 0
    assert value(metrics, "outbox_mail_failed_attempts_before_accepted_bucket", le="2.0") == 1
    assert value(metrics, "outbox_mail_refused_recipients_total") == 1


def test_errors_are_counted_by_provider_only_if_it_was_called() -> None:
    metrics = Metrics()
    about = (uuid4(), "order.placed")
    for signal in (
        signals.Retried(*about, "http_500", "transient", 1, 5.0, "erp"),
        signals.Released(*about, "http_503", "unavailable", 5.0, "erp"),
        signals.Released(*about, "provider_held", "transient", 5.0, "erp"),
        signals.Failed(*about, "http_500", 9, "erp"),
        signals.Failed(*about, "template_error", 1),
    ):
        metrics(signal)

    assert value(metrics, "outbox_mail_provider_errors_total", provider="erp", error_code="http_500") == 2
    assert value(metrics, "outbox_mail_provider_errors_total", provider="erp", error_code="http_503") == 1
    assert value(metrics, "outbox_mail_provider_errors_total", provider="erp", error_code="provider_held") == 0


def test_duplicate_stopped_by_inbox_is_counted() -> None:
    metrics = Metrics()
    Signals([metrics]).for_channel("events").emit(
        signals.Accepted(uuid4(), "order.placed", "finance", 0.1, 0, remark_code="seen_before")
    )

    assert value(metrics, "outbox_events_remarks_total", provider="finance", error_code="seen_before") == 1


def test_event_attempts_are_counted_by_destination() -> None:
    metrics = Metrics()
    events = Signals([metrics]).for_channel("events")
    events.emit(signals.Claimed(uuid4(), "order.placed", 0.1, 0.5, "erp"))
    events.emit(signals.Claimed(uuid4(), "order.placed", 9.0, None, "erp"))
    events.emit(signals.Accepted(uuid4(), "order.placed", "erp", 0.1, 3))
    metrics(signals.Claimed(uuid4(), "ORDER", 0.1, 0.7))

    assert value(metrics, "outbox_events_first_try_seconds_sum", provider="erp") == 0.5
    assert value(metrics, "outbox_events_failed_attempts_before_accepted_sum", provider="erp") == 3
    assert value(metrics, "outbox_mail_first_try_seconds_sum") == 0.7


def test_other_channels_are_not_counted_as_email() -> None:
    metrics = Metrics()
    bus = Signals([metrics])
    events = bus.for_channel("events")
    events.emit(signals.Failed(uuid4(), "order.placed", "http_410", 1))
    events.emit(signals.DatabaseUnavailable("worker", "down", 1.0))
    bus.emit(signals.Failed(uuid4(), "ORDER", "smtp_550", 1))

    assert value(metrics, "outbox_events_failed_total", kind="order.placed", error_code="http_410") == 1
    mail = next(family for family in metrics.build_registry().collect() if family.name == "outbox_mail_failed")
    assert {sample.labels["template"] for sample in mail.samples} == {"ORDER"}
    # A process has one database for all channels.
    assert value(metrics, "outbox_mail_database_errors_total", process="worker") == 1


def test_counters_used_by_alerts_start_at_zero() -> None:
    metrics = Metrics()
    metrics(signals.Claimed(uuid4(), "ORDER", 0.1))

    # A missing series would have no value at all.
    found = metrics.build_registry()
    assert found.get_sample_value("outbox_mail_reaped_total", {"result": "given_up"}) == 0
    assert found.get_sample_value("outbox_mail_accepted_again_total", {"template": "ORDER"}) == 0


def test_empty_round_records_no_latency() -> None:
    metrics = Metrics()
    metrics(signals.Published(0, 0.1, 0.0))

    assert value(metrics, "outbox_mail_relay_latency_seconds_count") == 0


def test_metrics_that_fail_never_disturb_the_emitter() -> None:
    metrics = Metrics()
    bus = Signals()
    bus.subscribe(metrics)
    bus.emit(signals.Withdrawn(uuid4(), None))  # type: ignore[arg-type]
    bus.emit(signals.Reaped(1, 1))

    assert value(metrics, "outbox_mail_reaped_total", result="given_up") == 1


def test_metrics_instances_are_independent() -> None:
    first, second = Metrics(), Metrics()
    first(signals.Reaped(3, 0))

    assert value(second, "outbox_mail_reaped_total", result="released") == 0


def test_names_and_labels_follow_one_scheme() -> None:
    for metric in metric_definitions.METRICS:
        assert metric.name.startswith("outbox_mail_")
        assert metric.name.endswith("_total") == (metric.kind is metric_definitions.MetricType.COUNTER)
        assert not set(metric.labels) & {"id", "message_id", "recipient", "to"}
    assert len({metric.name for metric in metric_definitions.METRICS}) == len(metric_definitions.METRICS)


@pytest.mark.slow
def test_prefork_parent_aggregates_child_metrics(tmp_path: Path) -> None:
    code = textwrap.dedent("""
        import os
        from outbox_mail.telemetry.metrics import Metrics
        from outbox_mail.outbox import signals
        metrics = Metrics()
        children = []
        for _ in range(3):
            pid = os.fork()
            if pid == 0:
                metrics(signals.Reaped(2, 0))
                os._exit(0)
            children.append(pid)
        for pid in children:
            os.waitpid(pid, 0)
        metrics(signals.Reaped(1, 0))
        print(metrics.build_registry().get_sample_value("outbox_mail_reaped_total", {"result": "released"}))
    """)
    environment = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    shown = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, text=True)

    assert float(shown.stdout) == 7
