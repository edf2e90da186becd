package postrider;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.context.Context;
import java.sql.Connection;
import java.util.regex.Pattern;

/** Carries the W3C trace context from emit to the handler, if opentelemetry-api is on the class path. */
final class Tracing {
    private static final boolean INSTALLED =
            Tracing.class.getClassLoader().getResource("io/opentelemetry/api/trace/Span.class") != null;
    private static final Pattern TRACEPARENT = Pattern.compile("00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})");

    private Tracing() {}

    /** The current span, or null. */
    static String traceparent() {
        return INSTALLED ? Api.traceparent() : null;
    }

    /** Runs a handler in a span that is a child of the span that emitted the message. */
    static void handle(String consumer, Handler handler, Message message, Connection database) throws Exception {
        if (INSTALLED && message.headers().get("traceparent") instanceof String parent) {
            Api.handle(consumer, parent, handler, message, database);
        } else {
            handler.handle(message, database);
        }
    }

    /** This class is loaded only if OpenTelemetry is there. */
    private static final class Api {
        static String traceparent() {
            var span = Span.current().getSpanContext();
            var flags = span.getTraceFlags().asHex();
            return span.isValid() ? String.join("-", "00", span.getTraceId(), span.getSpanId(), flags) : null;
        }

        static void handle(String consumer, String traceparent, Handler handler, Message message, Connection database)
                throws Exception {
            var parent = Context.current();
            var parts = TRACEPARENT.matcher(traceparent);
            if (parts.matches()) {
                parent = parent.with(Span.wrap(SpanContext.createFromRemoteParent(parts.group(1), parts.group(2),
                        TraceFlags.fromHex(parts.group(3), 0), TraceState.getDefault())));
            }
            var span = GlobalOpenTelemetry.getTracer("postrider").spanBuilder("process " + consumer).setParent(parent)
                    .setSpanKind(SpanKind.CONSUMER).setAttribute("messaging.message.id", message.id()).startSpan();
            var scope = span.makeCurrent();
            try (scope) {
                handler.handle(message, database);
            } catch (Exception | Error error) {
                span.setStatus(StatusCode.ERROR, Query.describe(error));
                throw error;
            } finally {
                span.end();
            }
        }
    }
}
