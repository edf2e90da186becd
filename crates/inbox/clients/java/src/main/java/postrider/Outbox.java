package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Map;
import java.util.UUID;

/** Writes events that the Postrider relay publishes after they are committed. */
public final class Outbox {
    private Outbox() {}

    /** Writes an event in the caller's transaction and returns its id. */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson) throws SQLException {
        return emit(database, aggregateType, aggregateId, eventType, payloadJson, Map.of());
    }

    /** Also sets other outbox columns by name, such as {@code aggregate_seq}, or {@code headers} as JSON text. */
    public static UUID emit(Connection database, String aggregateType, Object aggregateId, String eventType,
            String payloadJson, Map<String, ?> columns) throws SQLException {
        var sql = new StringBuilder("select postrider.emit(?, ?, ?, ?");
        var parameters = new ArrayList<>(Arrays.asList(aggregateType, aggregateId, eventType, payloadJson));
        columns.forEach((name, value) -> {
            if (!name.matches("[a-z_]+")) {
                throw new IllegalArgumentException("not the name of an outbox column: " + name);
            }
            sql.append(", ").append(name).append(" => ?");
            parameters.add(value);
        });
        return UUID.fromString(new Query(sql + ")", parameters.toArray()).fetch(database)[0]);
    }
}
