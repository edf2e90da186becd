package postrider;

import java.lang.System.Logger.Level;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Refuses the parts of an event that the database would accept, but that would go wrong later. */
final class EventChecks {
    /** The relay drops row headers with these names, whatever their value. */
    private static final Set<String> RESERVED = Set.of("aggregate_type", "aggregate_id", "event_version",
            "aggregate_seq", "causation_id", "occurred_at", "traceparent", "payload_null");
    /** The relay's limit for the headers of one row, and what it adds for each header. */
    private static final int MAX_HEADER_BYTES = 1 << 20;
    private static final int HEADER_OVERHEAD = 32;

    private EventChecks() {}

    /** Refuses an id whose text is only its class and address, which does not identify an aggregate. */
    static void checkAggregateId(Object id) {
        if (id != null && !hasOwnText(id)) {
            throw new IllegalArgumentException("an aggregate id of type " + id.getClass().getTypeName() + " has no text"
                    + " of its own: pass a String, a number, a UUID or an object that overrides toString");
        }
    }

    static void checkDueTime(Object due) {
        if (due instanceof Number || due instanceof Boolean || due != null && !hasOwnText(due)) {
            throw new IllegalArgumentException(
                    "due_at must be an Instant, or a Duration from now, not " + due.getClass().getTypeName());
        }
    }

    /** Refuses headers that no configuration of the relay accepts, and warns about nested ones. */
    static void checkHeaders(Object json) {
        Object parsed;
        try {
            parsed = Json.read(String.valueOf(json));
        } catch (IllegalArgumentException error) {
            throw new IllegalArgumentException("headers must be the text of a JSON object: " + error.getMessage());
        }
        if (parsed == null) {
            return;
        }
        if (!(parsed instanceof Map<?, ?> headers)) {
            throw new IllegalArgumentException("headers must be the text of a JSON object");
        }
        long size = 0;
        for (var header : headers.entrySet()) {
            var name = (String) header.getKey();
            var value = header.getValue();
            if (value instanceof Map || value instanceof List) {
                // With message.flat_headers, the relay drops nested values before it checks the rest.
                if (!isReserved(name)) {
                    System.getLogger("postrider").log(Level.WARNING, describeNested(name));
                }
                continue;
            }
            if (bytes(name) > 255) {
                throw new IllegalArgumentException("a header's name has " + bytes(name) + " bytes, the limit is 255");
            }
            if (name.equals("CC") || name.equals("BCC")) {
                throw new IllegalArgumentException(
                        "the header " + name + " would make RabbitMQ route copies of the message: use another name");
            }
            size += bytes(name) + bytes(String.valueOf(value)) + HEADER_OVERHEAD;
        }
        if (size > MAX_HEADER_BYTES) {
            throw new IllegalArgumentException("the headers exceed 1 MiB: move the large values to the payload");
        }
    }

    static boolean isReserved(String name) {
        return RESERVED.contains(name) || name.startsWith("postrider_");
    }

    static String describeNested(String name) {
        return "the header " + name + " is nested, so the relay quarantines the event unless message.flat_headers is"
                + " set: use a string, a number or a boolean, or move the value to the payload";
    }

    private static boolean hasOwnText(Object value) {
        var prefix = value.getClass().getName() + "@";
        var text = String.valueOf(value.toString());
        return !text.startsWith(prefix) || !text.equals(prefix + Integer.toHexString(value.hashCode()));
    }

    private static int bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8).length;
    }
}
