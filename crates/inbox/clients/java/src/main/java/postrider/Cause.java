package postrider;

import java.nio.charset.StandardCharsets;
import java.util.Map;

/** The ids of the message that this thread is handling. The events that its handler writes refer to them. */
record Cause(String correlationId, String messageId) {
    private static final ThreadLocal<Cause> CURRENT = new ThreadLocal<>();

    /** Makes the message the cause of this thread's events. Pass the result to {@link #restore} afterwards. */
    static Cause enter(Message message) {
        var outer = CURRENT.get();
        CURRENT.set(new Cause(message.properties().getCorrelationId(), message.id()));
        return outer;
    }

    static void restore(Cause outer) {
        CURRENT.set(outer);
    }

    /** Adds the ids to the columns of an event, unless the caller has named those columns. */
    static void addDefaults(Map<String, Object> columns) {
        var cause = CURRENT.get();
        if (cause != null) {
            addDefault(columns, "correlation_id", cause.correlationId);
            addDefault(columns, "causation_id", cause.messageId);
        }
    }

    private static void addDefault(Map<String, Object> columns, String name, String id) {
        // An id that PostgreSQL or AMQP would refuse must not make the handler or its event fail.
        if (id != null && !id.isEmpty() && !id.contains("\0") && id.getBytes(StandardCharsets.UTF_8).length <= 255
                && !columns.containsKey(name)) {
            columns.put(name, id);
        }
    }
}
