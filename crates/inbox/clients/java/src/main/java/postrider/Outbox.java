package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.UUID;

/** Writes events that the Postrider relay publishes after they are committed. */
public final class Outbox {
    private Outbox() {}

    /** Writes an event in the caller's transaction and returns its id. */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson) throws SQLException {
        return emit(database, aggregateType, aggregateId, eventType, payloadJson, Map.of());
    }

    /** Writes an event that is not sent before {@code dueAt}. */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Instant dueAt) throws SQLException {
        return emit(database, aggregateType, aggregateId, eventType, payloadJson,
                dueAt == null ? Map.of() : Map.of("due_at", dueAt));
    }

    /**
     * Also sets other outbox columns by name, such as {@code aggregate_seq}, {@code due_at}, or {@code headers} as
     * JSON text. {@code traceparent} defaults to the current span of OpenTelemetry.
     */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Map<String, ?> columns) throws SQLException {
        return write("emit", database, aggregateType, aggregateId, eventType, payloadJson, columns);
    }

    /**
     * Sets the timer that is named after the event type, in the caller's transaction, and replaces its pending event.
     * Returns the new event's id.
     */
    public static UUID schedule(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Instant dueAt) throws SQLException {
        return schedule(database, aggregateType, aggregateId, eventType, payloadJson, dueAt, Map.of());
    }

    /** Also sets the timer's {@code name}, or other outbox columns as {@code emit} does. */
    public static UUID schedule(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Instant dueAt, Map<String, ?> columns) throws SQLException {
        var named = new TreeMap<String, Object>(columns);
        named.put("due_at", Objects.requireNonNull(dueAt, "dueAt"));
        return write("schedule", database, aggregateType, aggregateId, eventType, payloadJson, named);
    }

    private static UUID write(String function, Connection database, String aggregateType, Object aggregateId,
            String eventType, String payloadJson, Map<String, ?> columns) throws SQLException {
        if (database.getAutoCommit()) {
            System.getLogger("postrider").log(Level.WARNING,
                    function + " was called outside a transaction, so it commits even if your other writes do not");
        }
        var named = new TreeMap<String, Object>(columns);
        named.computeIfAbsent("traceparent", name -> Tracing.traceparent());
        named.remove("due_at", null); // Older schemas do not have this argument.
        var sql = new StringBuilder("select postrider." + function + "(?, ?, ?, ?");
        var parameters = new ArrayList<>(Arrays.asList(aggregateType, aggregateId, eventType, payloadJson));
        named.forEach((name, value) -> {
            if (!name.matches("[a-z_]+")) {
                throw new IllegalArgumentException("not the name of an outbox column: " + name);
            }
            sql.append(", ").append(name).append(" => ?");
            parameters.add(value);
        });
        return UUID.fromString(new Query(sql + ")", parameters.toArray()).fetch(database)[0]);
    }

    /** Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored. */
    public static void cancel(Connection database, Object eventId) throws SQLException {
        new Query("select postrider.cancel(?::text)", eventId).fetch(database);
    }

    /** Cancels the pending event of a timer, if there is one, in the caller's transaction. */
    public static void cancelTimer(Connection database, String aggregateType, Object aggregateId, String name)
            throws SQLException {
        new Query("select postrider.cancel(?::text, ?::text, ?::text)", aggregateType, aggregateId, name)
                .fetch(database);
    }
}
