"""Counts what the core's signals say, for Prometheus."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any, Final, cast

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from outbox_mail.outbox import signals
from outbox_mail.outbox.signals import Signal
from outbox_mail.telemetry import metric_definitions
from outbox_mail.telemetry.metric_definitions import Kind, Metric

MULTIPROCESS_VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"
"""A folder in which the children of a prefork pool count together; to be set before the process starts, and empty."""

MAX_VALUES_PER_LABEL: Final = 200
MAX_LABEL_CHARS: Final = 100
OTHER: Final = "other"

_NOT_ASKED: Final = {"provider_held", "limit_reached"}
"""Codes of messages that wait for a provider, without having been handed to it."""
_STOPPED: Final = {"taken", "finished"}


class _Bound:
    """Lets the first values of a label through and calls the rest ``other``: rows may bring any number of them."""

    def __init__(self) -> None:
        self._known: dict[str, set[str]] = {}
        self._lock = threading.Lock()

    def value(self, label: str, value: str) -> str:
        value = str(value)[:MAX_LABEL_CHARS].encode("utf-8", "replace").decode()
        known = self._known.setdefault(label, set())
        if value in known:
            return value
        with self._lock:
            if len(known) >= MAX_VALUES_PER_LABEL:
                return OTHER
            known.add(value)
        return value


class Metrics:
    """A subscriber of ``Signals``. One a process; children of a prefork pool may share the one made before the fork.

    With ``PROMETHEUS_MULTIPROC_DIR`` set, each process counts into files of that folder and whoever serves the metrics
    adds them up. Safe from any thread.
    """

    def __init__(self) -> None:
        self._multiprocess = MULTIPROCESS_VARIABLE in os.environ
        self._own = CollectorRegistry()
        self._collectors: list[Collector] = []
        self._lock = threading.Lock()
        self._channels = {"mail": _Counts("mail", self._own)}

    def __call__(self, signal: Signal) -> None:
        """Count it, under the names of its channel."""
        channel = getattr(signal, "channel", "mail")
        counts = self._channels.get(channel)
        if counts is None:
            with self._lock:
                counts = self._channels.get(channel) or _Counts(channel, self._own)
                self._channels[channel] = counts
        counts(signal)

    def add(self, collector: Collector) -> None:
        """Serve what ``collector`` gives, too."""
        self._collectors.append(collector)

    def registry(self) -> CollectorRegistry:
        """What is to be served: this process's metrics, or those of all that share the folder, and what was added."""
        served = CollectorRegistry()
        if self._multiprocess:
            MultiProcessCollector(served)  # type: ignore[no-untyped-call]
        else:
            served.register(cast("Collector", self._own))
            ProcessCollector(registry=served)
        for collector in self._collectors:
            served.register(collector)
        return served


class _Counts:
    """What is counted of one channel."""

    def __init__(self, channel: str, registry: CollectorRegistry) -> None:
        self._bound = _Bound()
        described = {
            metric.name: metric.of(channel)
            for metric in metric_definitions.METRICS
            if channel == "mail" or metric not in metric_definitions.OF_PROCESS
        }
        self._labels = {name: metric.labels for name, metric in described.items()}
        self._metrics = {name: _made(metric, registry) for name, metric in described.items()}
        self._children: dict[tuple[str, tuple[str, ...]], Any] = {}
        self._handlers: dict[type[Signal], Callable[[Any], None]] = {
            signals.Published: self._published,
            signals.PublishFailed: lambda _: self._count(metric_definitions.PUBLISH_ERRORS),
            signals.BrokerLost: self._broker_lost,
            signals.DatabaseUnavailable: lambda s: self._count(metric_definitions.DATABASE_ERRORS, s.process),
            signals.Claimed: self._claimed,
            signals.Withdrawn: self._withdrawn,
            signals.Accepted: self._accepted,
            signals.AcceptedAgain: lambda s: self._count(metric_definitions.ACCEPTED_AGAIN, s.kind),
            signals.Retried: self._retried,
            signals.Released: self._released,
            signals.ProviderHeld: lambda s: self._count(metric_definitions.PROVIDER_HELD, s.provider, s.error_class),
            signals.ProviderRecovered: lambda s: self._observe(
                metric_definitions.PROVIDER_HELD_SECONDS, s.held_seconds, s.provider
            ),
            signals.Failed: self._failed,
            signals.ClaimLost: lambda s: self._count(metric_definitions.CLAIMS_LOST, s.transition),
            signals.Reaped: self._reaped,
            signals.Retained: self._retained,
            signals.FilesRemoved: self._files_removed,
            signals.Answered: self._answered,
        }
        # Prometheus sees no rise in a counter that is born with its first event.
        for result in ("released", "given_up"):
            self._labelled(metric_definitions.REAPED, (result,))

    def __call__(self, signal: Signal) -> None:
        if handler := self._handlers.get(type(signal)):
            handler(signal)

    def _labelled(self, metric: Metric, values: tuple[str, ...]) -> Any:
        child = self._children.get((metric.name, values))
        if child is not None:
            return child
        made, labels = self._metrics[metric.name], self._labels[metric.name]
        if not labels:
            return made
        bound = tuple(self._bound.value(label, value) for label, value in zip(labels, values, strict=True))
        child = made.labels(*bound)
        if bound == values:
            # What is called "other" could be anything, and would fill the memory.
            self._children[metric.name, values] = child
        return child

    def _count(self, metric: Metric, *labels: str, by: float = 1) -> None:
        if by > 0:
            self._labelled(metric, labels).inc(by)

    def _observe(self, metric: Metric, value: float, *labels: str) -> None:
        self._labelled(metric, labels).observe(max(0.0, value))

    def _observe_by_provider(self, metric: Metric, value: float, provider: str | None) -> None:
        """For those that mail has without this label."""
        self._observe(metric, value, *([provider or ""] if self._labels[metric.name] else []))

    def _published(self, signal: signals.Published) -> None:
        self._count(metric_definitions.PUBLISHED, by=signal.count)
        self._count(metric_definitions.REPUBLISHED, by=signal.republished)
        if signal.count:
            self._observe(metric_definitions.PUBLISH_SECONDS, signal.seconds)
            self._observe(metric_definitions.RELAY_LATENCY, signal.oldest_age_seconds)

    def _broker_lost(self, signal: signals.BrokerLost) -> None:
        self._count(metric_definitions.BROKER_LOST)
        self._count(metric_definitions.BROKER_FREED, by=signal.freed)

    def _claimed(self, signal: signals.Claimed) -> None:
        if (metric_definitions.CLAIMED.name, (signal.kind,)) not in self._children:
            # As above: its first message may be the one that goes out twice.
            self._labelled(metric_definitions.ACCEPTED_AGAIN, (signal.kind,))
        self._count(metric_definitions.CLAIMED, signal.kind)
        self._observe(metric_definitions.CLAIM_WAIT, signal.waited_seconds)
        if signal.first_try_seconds is not None:
            self._observe_by_provider(metric_definitions.FIRST_TRY, signal.first_try_seconds, signal.provider)

    def _withdrawn(self, signal: signals.Withdrawn) -> None:
        self._count(metric_definitions.WITHDRAWN, signal.reason)
        if signal.reason in _STOPPED:
            self._count(metric_definitions.DUPLICATES_STOPPED)

    def _accepted(self, signal: signals.Accepted) -> None:
        self._count(metric_definitions.ACCEPTED, signal.kind, signal.provider)
        self._observe(metric_definitions.SEND_SECONDS, signal.send_seconds, signal.provider)
        self._observe_by_provider(metric_definitions.ATTEMPTS, signal.attempts, signal.provider)
        self._count(metric_definitions.REFUSED_RECIPIENTS, by=signal.refused_recipients)
        if signal.remark_code:
            self._count(metric_definitions.REMARKS, signal.provider, signal.remark_code)

    def _retried(self, signal: signals.Retried) -> None:
        self._count(metric_definitions.RETRIES, signal.kind, signal.error_code)
        self._not_accepted(signal)

    def _released(self, signal: signals.Released) -> None:
        self._count(metric_definitions.RELEASED, signal.error_code, signal.error_class)
        if signal.error_code not in _NOT_ASKED:
            self._not_accepted(signal)

    def _failed(self, signal: signals.Failed) -> None:
        self._count(metric_definitions.FAILED, signal.kind, signal.error_code)
        self._not_accepted(signal)

    def _not_accepted(self, signal: signals.Retried | signals.Released | signals.Failed) -> None:
        if signal.provider is not None:
            self._count(metric_definitions.PROVIDER_ERRORS, signal.provider, signal.error_code)

    def _reaped(self, signal: signals.Reaped) -> None:
        self._count(metric_definitions.REAPED, "released", by=signal.released)
        self._count(metric_definitions.REAPED, "given_up", by=signal.given_up)

    def _retained(self, signal: signals.Retained) -> None:
        self._count(
            metric_definitions.RETAINED, signal.status, "archived" if signal.archived else "deleted", by=signal.count
        )

    def _answered(self, signal: signals.Answered) -> None:
        self._count(metric_definitions.API_ANSWERS, signal.caller, str(signal.status))
        self._observe(metric_definitions.API_SECONDS, signal.seconds)

    def _files_removed(self, signal: signals.FilesRemoved) -> None:
        self._count(metric_definitions.FILES_REMOVED, "removed", by=signal.removed)
        self._count(metric_definitions.FILES_REMOVED, "failed", by=signal.failed)


def _made(metric: Metric, registry: CollectorRegistry) -> Counter | Histogram:
    if metric.kind is Kind.COUNTER:
        return Counter(metric.name, metric.meaning, metric.labels, registry=registry)
    return Histogram(metric.name, metric.meaning, metric.labels, registry=registry, buckets=metric.buckets)
