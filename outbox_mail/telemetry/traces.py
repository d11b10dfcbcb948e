"""Adds delivery spans to the OpenTelemetry trace of the code that enqueued the message.

Only the OpenTelemetry API is used, so the overhead is negligible when no SDK is configured.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final
from uuid import UUID

from opentelemetry import trace
from opentelemetry.trace import Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_mail.errors import WAITING_FOR_TEMPLATE, DeliveryError
from outbox_mail.outbox.signals import Accepted, AcceptedAgain, Cancelled, ClaimLost, Failed, Released, Retried, Signal

_PROPAGATOR: Final = TraceContextTextMapPropagator()
_MAX_CARRIER_CHARS: Final = 1024
_WAITING_CODES: Final = frozenset({"limit_reached", "provider_held", WAITING_FOR_TEMPLATE})
"""The error codes of a message that is postponed without having failed."""

_current_delivery: Final[ContextVar[tuple[UUID, Span] | None]] = ContextVar("delivery", default=None)


def open_delivery_span(
    trace_context: Mapping[str, Any] | None, *, message_id: UUID, template: str, attempt: int, channel: str = "mail"
) -> AbstractContextManager[Span]:
    """Open an ``outbox_mail.deliver`` span as a child of the span that enqueued the message.

    ``trace_context`` is read from the database and is untrusted. If it is not a valid W3C trace context, a new trace
    is started. The span contains no message content. If an exception occurs, only its error code or class name is
    recorded, and the exception is re-raised. For an event, ``template`` is the event type.
    """
    if not trace_context and isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        # There is no trace to continue and no SDK to export a new one.
        return nullcontext(trace.INVALID_SPAN)
    return _record_span(trace_context, message_id, template, attempt, channel)


def record_span_outcome(signal: Signal) -> None:
    """Add the outcome that a signal reports to the open delivery span of the same message, if there is one."""
    if (current := _current_delivery.get()) is None:
        return
    message_id, span = current
    if getattr(signal, "message_id", None) != message_id:
        return
    outcome, error_code = _classify_outcome(signal)
    if outcome is None:
        return
    span.set_attribute("outbox_mail.outcome", outcome)
    if provider := getattr(signal, "provider", None):
        span.set_attribute("outbox_mail.provider", provider)
    if error_code:
        _mark_as_error(span, error_code)


def _classify_outcome(signal: Signal) -> tuple[str | None, str | None]:
    """Return the outcome that a signal reports, if any, and the code of its error, if it is one."""
    outcome = error_code = None
    match signal:
        case Accepted() | AcceptedAgain():
            outcome = "sent"
        case Failed():
            outcome, error_code = "failed", signal.error_code
        case Retried():
            outcome, error_code = "retried", signal.error_code
        case Released():
            outcome, error_code = "postponed", None if signal.error_code in _WAITING_CODES else signal.error_code
        case Cancelled():
            outcome = "cancelled"
        case ClaimLost():
            outcome = error_code = "claim_lost"
    return outcome, error_code


def _mark_as_error(span: Span, code: str) -> None:
    span.set_attribute("error.type", code)
    span.set_status(Status(StatusCode.ERROR, code))


@contextmanager
def _record_span(
    trace_context: Mapping[str, Any] | None, message_id: UUID, template: str, attempt: int, channel: str
) -> Iterator[Span]:
    tracer = trace.get_tracer("outbox_mail")
    context = _PROPAGATOR.extract(_extract_trace_headers(trace_context))
    with (
        tracer.start_as_current_span(
            "outbox_mail.deliver",
            context=context,
            kind=SpanKind.CONSUMER,
            attributes={
                "messaging.system": "outbox_mail",
                "messaging.message.id": str(message_id),
                "outbox_mail.channel": channel,
                "outbox_mail.template" if channel == "mail" else "outbox_mail.event_type": template,
                "outbox_mail.attempt": attempt,
            },
            # An exception's text and traceback may hold parameters.
            record_exception=False,
            set_status_on_exception=False,
        ) as span,
    ):
        token = _current_delivery.set((message_id, span))
        try:
            yield span
        except Exception as error:
            _mark_as_error(span, error.code if isinstance(error, DeliveryError) else type(error).__name__)
            raise
        finally:
            _current_delivery.reset(token)


def _extract_trace_headers(trace_context: Mapping[str, Any] | None) -> dict[str, str]:
    if not isinstance(trace_context, Mapping):
        return {}
    return {
        name: value
        for name in ("traceparent", "tracestate")
        if isinstance(value := trace_context.get(name), str) and len(value) <= _MAX_CARRIER_CHARS
    }
