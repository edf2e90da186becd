package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.time.ZonedDateTime;
import java.time.temporal.TemporalAmount;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.UUID;

/**
 * Writes events that the Postrider relay publishes after they are committed. Each method throws
 * {@link IllegalStateException} for a connection in auto-commit mode, and for one whose Spring transaction has ended.
 *
 * <p>The payload is JSON text, and the aggregate id is stored as its {@code toString()}.
 */
public final class Outbox {
    private static final boolean HAS_SPRING =
            Outbox.class.getResource("/org/springframework/jdbc/datasource/ConnectionHolder.class") != null;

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

    /** Writes an event that is not sent before the delay has passed, by the database's clock. */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Duration delay) throws SQLException {
        return emit(database, aggregateType, aggregateId, eventType, payloadJson,
                delay == null ? Map.of() : Map.of("due_at", delay));
    }

    /**
     * Also sets other outbox columns by name, such as {@code aggregate_seq}, {@code due_at}, or {@code headers} as
     * the text of a flat JSON object. {@code traceparent} defaults to the current span of OpenTelemetry. On a handler's
     * own thread, {@code correlation_id} defaults to the message's correlation id, and {@code causation_id} to its id.
     *
     * @throws IllegalArgumentException if no configuration of the relay accepts the headers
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
        return write("schedule", database, aggregateType, aggregateId, eventType, payloadJson,
                withDueTime(columns, Objects.requireNonNull(dueAt, "dueAt")));
    }

    /** Sets a timer that is due after the delay, by the database's clock. */
    public static UUID schedule(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Duration delay) throws SQLException {
        return schedule(database, aggregateType, aggregateId, eventType, payloadJson, delay, Map.of());
    }

    /** Also sets the timer's {@code name}, or other outbox columns as {@code emit} does. */
    public static UUID schedule(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Duration delay, Map<String, ?> columns) throws SQLException {
        return write("schedule", database, aggregateType, aggregateId, eventType, payloadJson,
                withDueTime(columns, Objects.requireNonNull(delay, "delay")));
    }

    private static Map<String, ?> withDueTime(Map<String, ?> columns, Object due) {
        var named = new TreeMap<String, Object>(columns);
        named.put("due_at", due);
        return named;
    }

    private static UUID write(String function, Connection database, String aggregateType, Object aggregateId,
            String eventType, String payloadJson, Map<String, ?> columns) throws SQLException {
        checkTransaction(function, database);
        var named = new TreeMap<String, Object>(columns);
        EventChecks.checkAggregateId(aggregateId);
        EventChecks.checkHeaders(named.get("headers"));
        EventChecks.checkDueTime(named.get("due_at"));
        Cause.addDefaults(named);
        named.computeIfAbsent("traceparent", name -> Tracing.traceparent());
        named.remove("due_at", null); // Older schemas do not have this argument.
        var sql = new StringBuilder("select postrider." + function + "(?, ?, ?, ?");
        var parameters = new ArrayList<>(Arrays.asList(aggregateType, aggregateId, eventType, payloadJson));
        named.forEach((name, value) -> {
            if (!name.matches("[a-z_]+")) {
                throw new IllegalArgumentException("not the name of an outbox column: " + name);
            }
            boolean isDelay = name.equals("due_at") && value instanceof TemporalAmount;
            sql.append(", ").append(name).append(isDelay ? " => clock_timestamp() + ?::interval" : " => ?");
            // PostgreSQL cannot parse the zone's name in brackets.
            boolean isZoned = name.endsWith("_at") && value instanceof ZonedDateTime;
            parameters.add(isZoned ? ((ZonedDateTime) value).toInstant() : value);
        });
        return UUID.fromString(new Query(sql + ")", parameters.toArray()).fetchFromPrimary(database)[0]);
    }

    /** Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored. */
    public static void cancel(Connection database, Object eventId) throws SQLException {
        checkTransaction("cancel", database);
        new Query("select postrider.cancel(?::text)", eventId).fetchFromPrimary(database);
    }

    /** Cancels the pending event of a timer, if there is one, in the caller's transaction. */
    public static void cancelTimer(Connection database, String aggregateType, Object aggregateId, String name)
            throws SQLException {
        checkTransaction("cancelTimer", database);
        EventChecks.checkAggregateId(aggregateId);
        new Query("select postrider.cancel(?::text, ?::text, ?::text)", aggregateType, aggregateId, name)
                .fetchFromPrimary(database);
    }

    private static void checkTransaction(String function, Connection database) throws SQLException {
        Query.requireOpen(database);
        if (database.getAutoCommit()) {
            throw new IllegalStateException(function + " must commit with your other writes: call it in a"
                    + " @Transactional method, or turn auto-commit off for this connection and commit it yourself");
        }
        if (HAS_SPRING) {
            SpringScope.check(function, database);
        }
    }
}
