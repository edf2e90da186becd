"""Carries the W3C trace context from `emit` to the handler, if OpenTelemetry is installed."""

from contextlib import AbstractContextManager, nullcontext

from ._model import Message

try:
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    INSTALLED = True
except ImportError:
    INSTALLED = False


def traceparent() -> str | None:
    carrier: dict[str, str] = {}
    if INSTALLED:
        TraceContextTextMapPropagator().inject(carrier)
    return carrier.get("traceparent")


def span(consumer: str, message: Message) -> AbstractContextManager[object]:
    """A span for one call of the handler, as a child of the span that emitted the message."""
    parent = message.headers.get("traceparent")
    if not INSTALLED or not isinstance(parent, str):
        return nullcontext()
    return trace.get_tracer("postrider").start_as_current_span(
        f"process {consumer}",
        TraceContextTextMapPropagator().extract({"traceparent": parent}),
        trace.SpanKind.CONSUMER,
        {"messaging.message.id": message.id},
    )
