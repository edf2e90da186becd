package postrider;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.context.Context;
import java.sql.Connection;
import java.util.concurrent.Callable;
import java.util.regex.Pattern;

/** Carries the W3C trace context from emit to the handler, if opentelemetry-api is on the class path. */
final class Tracing {
    static final boolean INSTALLED =
            Tracing.class.getClassLoader().getResource("io/opentelemetry/api/trace/Span.class") != null;
    private static final Pattern TRACEPARENT = Pattern.compile("00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})");

    private Tracing() {}

    /** The current span, or null. */
    static String traceparent() {
        return INSTALLED ? Api.traceparent() : null;
    }

    /** Runs a handler in a span that is a child of the span that emitted the message, or else a root. */
    static void handle(String consumer, String queue, Handler handler, Message message, Connection database)
            throws Exception {
        if (INSTALLED) {
            Api.handle(consumer, queue, handler, message, database);
        } else {
            handler.handle(message, database);
        }
    }

    /** Makes a call under a parent that is not sampled, so that instrumented drivers and pools record no spans. */
    static <T> T unsampled(Callable<T> call) throws Exception {
        return INSTALLED ? Api.unsampled(call) : call.call();
    }

    /** This class is loaded only if OpenTelemetry is there. */
    private static final class Api {
        private static final SpanContext UNSAMPLED =
                SpanContext.create("f".repeat(32), "f".repeat(16), TraceFlags.getDefault(), TraceState.getDefault());

        static <T> T unsampled(Callable<T> call) throws Exception {
            return Context.current().with(Span.wrap(UNSAMPLED)).wrap(call).call();
        }

        static String traceparent() {
            var span = Span.current().getSpanContext();
            var flags = span.getTraceFlags().asHex();
            return span.isValid() ? String.join("-", "00", span.getTraceId(), span.getSpanId(), flags) : null;
        }

        static void handle(String consumer, String queue, Handler handler, Message message, Connection database)
                throws Exception {
            var parts = TRACEPARENT.matcher(String.valueOf(message.headers().get("traceparent")));
            var parent = !parts.matches() ? SpanContext.getInvalid() : SpanContext.createFromRemoteParent(
                    parts.group(1), parts.group(2), TraceFlags.fromHex(parts.group(3), 0), TraceState.getDefault());
            var span = GlobalTelemetry.getOrNoop().getTracer("postrider")
                    .spanBuilder("process " + (queue.isEmpty() ? consumer : queue))
                    .setParent(Context.current().with(Span.wrap(parent)))
                    .setSpanKind(SpanKind.CONSUMER)
                    .setAttribute("messaging.system", "rabbitmq")
                    .setAttribute("messaging.operation.type", "process")
                    .setAttribute("messaging.operation.name", "process")
                    .setAttribute("messaging.destination.name", nullIfEmpty(queue))
                    .setAttribute("messaging.consumer.group.name", consumer)
                    .setAttribute("messaging.message.id", message.id())
                    .setAttribute("messaging.message.conversation_id", message.properties().getCorrelationId())
                    .setAttribute("messaging.message.body.size", message.body().length)
                    .setAttribute("messaging.rabbitmq.destination.routing_key",
                            nullIfEmpty(message.envelope().getRoutingKey()))
                    .startSpan();
            var scope = span.makeCurrent();
            try (scope) {
                handler.handle(message, database);
            } catch (Throwable error) {
                Cleanup.after(error, () -> recordFailure(span, error));
                Cleanup.after(error, span::end);
                throw error;
            }
            span.end();
        }

        private static void recordFailure(Span span, Throwable error) {
            span.setAttribute("error.type", error.getClass().getName());
            span.setStatus(StatusCode.ERROR, Query.describe(error));
            span.recordException(Redaction.of(error));
        }

        /** OpenTelemetry leaves out an attribute that is null. */
        private static String nullIfEmpty(String text) {
            return "".equals(text) ? null : text;
        }
    }
}
