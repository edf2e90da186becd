package postrider;

import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;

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
        // The database would raise the same error as for a bad message id, and every message would be stopped.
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
        Query.requireOpen(database);
        if (database.getAutoCommit()) {
            throw new IllegalStateException("a claim must commit with the handler's work: turn auto-commit off");
        }
        var row = Claim.of(this, message, null).query().fetchFromPrimary(database);
        return Verdict.parse(row[0]) == Verdict.PROCESS;
    }

    /**
     * Commits a lease on a message whose side effect is outside the database. The connection needs auto-commit.
     *
     * @throws RejectedException on a mismatch
     */
    public Lease begin(Connection database, Message message, Duration lease) throws SQLException {
        if (!database.getAutoCommit()) {
            throw new IllegalStateException("a lease must be committed before the side effect: turn auto-commit on");
        }
        var row = new Query("select verdict, coalesce(fence, 0)"
                + " from postrider.inbox_begin(?, ?, source => ?, content_sha256 => ?, lease => ?)",
                consumer, message.validId(), source, message.hash(), lease).fetchFromPrimary(database);
        return new Lease(Verdict.parse(row[0]), Long.parseLong(row[1]), consumer, source, message.id());
    }
}
