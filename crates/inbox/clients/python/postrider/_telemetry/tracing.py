"""Carries the W3C trace context from `emit` to the handler, if OpenTelemetry is installed."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .._model import Message
from .._redaction import describe_redacted, redacted

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    INSTALLED = True
except ImportError:
    INSTALLED = False


def traceparent() -> str | None:
    carrier: dict[str, str] = {}
    if INSTALLED:
        TraceContextTextMapPropagator().inject(carrier)
    return carrier.get("traceparent")


@contextmanager
def suppressed() -> Iterator[None]:
    """Keeps the instrumentation of drivers and ORMs from tracing the library's periodic statements."""
    if not INSTALLED:
        yield
        return
    # Some instrumentations ignore the key, but the default sampler follows a parent that is not sampled.
    unsampled = trace.NonRecordingSpan(trace.SpanContext(trace_id=1, span_id=1, is_remote=False))
    key = getattr(context, "_SUPPRESS_INSTRUMENTATION_KEY", "suppress_instrumentation")
    token = context.attach(context.set_value(key, True, trace.set_span_in_context(unsampled)))
    try:
        yield
    finally:
        context.detach(token)


def is_wanted(message: Message) -> bool:
    """Without a tracer provider, a span only serves to pass the message's trace context on to `emit`."""
    return INSTALLED and (
        "traceparent" in message.headers
        or not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
    )


@contextmanager
def span(consumer: str, queue: str, message: Message) -> Iterator[None]:
    """A span for one call of the handler, as a child of the span that emitted the message or as a root."""
    parent = message.headers.get("traceparent")
    texts = {
        "messaging.system": "rabbitmq",
        "messaging.operation.type": "process",
        "messaging.operation.name": "process",
        "messaging.destination.name": queue,
        "messaging.consumer.group.name": consumer,
        "messaging.message.id": message.id,
        "messaging.message.conversation_id": message.correlation_id,
        "messaging.rabbitmq.destination.routing_key": message.routing_key,
    }
    attributes: dict[str, str | int] = {"messaging.message.body.size": len(message.body)}
    attributes.update((name, text) for name, text in texts.items() if text and isinstance(text, str))
    with trace.get_tracer("postrider").start_as_current_span(
        f"process {queue or consumer}",
        TraceContextTextMapPropagator().extract({"traceparent": parent} if isinstance(parent, str) else {}),
        trace.SpanKind.CONSUMER,
        attributes,
        record_exception=False,
        set_status_on_exception=False,
    ) as current:
        try:
            yield
        except Exception as error:
            kind = type(error)
            module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
            current.set_attribute("error.type", module + kind.__qualname__)
            current.set_status(trace.StatusCode.ERROR, f"{kind.__name__}: {describe_redacted(error)}")
            with suppress(Exception):  # This fails for an error whose `__str__` is broken.
                current.record_exception(redacted(error))
            raise
