package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Map;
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
        if (database.getAutoCommit()) {
            System.getLogger("postrider").log(Level.WARNING,
                    "emit was called outside a transaction, so it commits even if your other writes do not");
        }
        var named = new TreeMap<String, Object>(columns);
        named.computeIfAbsent("traceparent", name -> Tracing.traceparent());
        named.remove("due_at", null); // Older schemas do not have this argument.
        var sql = new StringBuilder("select postrider.emit(?, ?, ?, ?");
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
}
