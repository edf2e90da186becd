package postrider;

import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;

/**
 * A consumer's inbox, called on the caller's own connection.
 *
 * @param consumer the name under which handled messages are recorded
 * @param source separates senders whose message ids could collide
 * @param checkSequence handle the messages of an aggregate only in the order of their aggregate_seq header
 * @param startAtOne expect each aggregate to start at 1 instead of at the first number seen
 */
public record Inbox(String consumer, String source, boolean checkSequence, boolean startAtOne) {
    public Inbox {
        // The database would raise the same error as for a bad message id, and every message would be parked.
        if (consumer.isEmpty() || consumer.getBytes(StandardCharsets.UTF_8).length > 255
                || source.getBytes(StandardCharsets.UTF_8).length > 255) {
            throw new IllegalArgumentException("the consumer name must have 1 to 255 bytes, the source at most 255");
        }
    }

    /** An inbox with default options. */
    public Inbox(String consumer) {
        this(consumer, "", false, false);
    }

    /**
     * Claims a message. Call this first in the transaction that handles it.
     *
     * @return false if the message was already handled
     * @throws RejectedException if it must not be acknowledged
     */
    public boolean claim(Connection database, Message message) throws SQLException {
        if (database.getAutoCommit()) {
            throw new IllegalStateException("a claim must commit with the handler's work: turn auto-commit off");
        }
        return Verdict.parse(claimQuery(claimArguments(message)).fetch(database)[0]) == Verdict.PROCESS;
    }

    /**
     * Commits a lease on a message whose side effect is outside the database.
     *
     * @throws RejectedException on a mismatch
     */
    public Lease begin(Connection database, Message message, Duration lease) throws SQLException {
        if (!database.getAutoCommit()) {
            throw new IllegalStateException("a lease must be committed before the side effect: turn auto-commit on");
        }
        var row = new Query("select verdict, coalesce(fence, 0)"
                + " from postrider.inbox_begin(?, ?, source => ?, content_sha256 => ?, lease => ?)",
                consumer, message.validId(), source, message.hash(), lease).fetch(database);
        return new Lease(Verdict.parse(row[0]), Long.parseLong(row[1]), consumer, source, message.id());
    }

    /** The parameters of a claim. Throws {@link RejectedException} if the message cannot be claimed. */
    Object[] claimArguments(Message message) {
        var type = message.headers().get("aggregate_type");
        var id = message.headers().get("aggregate_id");
        var seq = checkSequence && type != null && id != null ? message.headers().get("aggregate_seq") : null;
        String aggregate = null;
        if (seq instanceof Number) {
            // Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
            aggregate = type.toString().replace("\\", "\\\\").replace("/", "\\/") + "/" + id;
        } else if (seq != null) {
            throw RejectedException.poison("the aggregate_seq header is not an integer");
        }
        if (aggregate != null && aggregate.indexOf('\0') >= 0) {
            throw RejectedException.poison("the aggregate is not valid text");
        }
        return new Object[] {consumer, message.validId(), source, aggregate, seq, startAtOne, message.hash()};
    }

    /** Claims a message, at any isolation level, and returns the verdict. */
    static Query claimQuery(Object[] arguments) {
        return new Query("select postrider.inbox_claim(?, ?, ?, null, ?, ?, ?, ?)"
                + " from set_config('postrider.any_isolation', 'on', true)", arguments);
    }

    /** Prepares claims, given their arguments. Each is made only when it is fetched from postrider_claims. */
    Query declareClaims(List<Object[]> claims) {
        var rows = claims.stream().map(it -> "{\"id\":" + json(it[1]) + ",\"aggregate\":" + json(it[3])
                + ",\"seq\":" + json(it[4]) + ",\"hash\":\"" + HexFormat.of().formatHex((byte[]) it[6]) + "\"}");
        return new Query("declare postrider_claims no scroll cursor for"
                + " select postrider.inbox_claim(?, id, ?, null, aggregate, seq, ?, decode(hash, 'hex'))"
                + " from json_to_recordset(?) as message (id text, aggregate text, seq bigint, hash text)",
                consumer, source, startAtOne, rows.toList().toString());
    }

    private static String json(Object value) {
        if (value == null) {
            return "null";
        }
        var quoted = new StringBuilder("\"");
        for (char c : value.toString().toCharArray()) {
            if (c < ' ' || c == '"' || c == '\\') {
                quoted.append("\\u").append(HexFormat.of().toHexDigits(c));
            } else {
                quoted.append(c);
            }
        }
        return quoted.append('"').toString();
    }
}
